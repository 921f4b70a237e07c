"""This module has moved to `kvledger.local_store.ports`."""

import sys
from typing import TYPE_CHECKING

import kvledger.local_store.ports

if TYPE_CHECKING:
    from kvledger.local_store.ports import *  # noqa: F403

sys.modules[__name__] = kvledger.local_store.ports
