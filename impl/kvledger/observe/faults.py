"""This module has moved to `kvledger.mooncake.faults`."""

import sys
from typing import TYPE_CHECKING

import kvledger.mooncake.faults

if TYPE_CHECKING:
    from kvledger.mooncake.faults import *  # noqa: F403

sys.modules[__name__] = kvledger.mooncake.faults
