"""This module has moved to `kvledger.background`."""

import sys
from typing import TYPE_CHECKING

import kvledger.background

if TYPE_CHECKING:
    from kvledger.background import *  # noqa: F403

sys.modules[__name__] = kvledger.background
