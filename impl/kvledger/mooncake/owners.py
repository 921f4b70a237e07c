"""This module has moved to `kvledger.local_store.owners`."""

import sys
from typing import TYPE_CHECKING

import kvledger.local_store.owners

if TYPE_CHECKING:
    from kvledger.local_store.owners import *  # noqa: F403

sys.modules[__name__] = kvledger.local_store.owners
