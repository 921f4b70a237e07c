"""This module has moved to `kvledger.local_store.earlier_daemon`."""

import sys
from typing import TYPE_CHECKING

import kvledger.local_store.earlier_daemon

if TYPE_CHECKING:
    from kvledger.local_store.earlier_daemon import *  # noqa: F403

sys.modules[__name__] = kvledger.local_store.earlier_daemon
