"""This module has moved to `kvledger.local_store.rejoin`."""

import sys
from typing import TYPE_CHECKING

import kvledger.local_store.rejoin

if TYPE_CHECKING:
    from kvledger.local_store.rejoin import *  # noqa: F403

sys.modules[__name__] = kvledger.local_store.rejoin
