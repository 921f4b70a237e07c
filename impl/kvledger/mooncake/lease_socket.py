"""This module has moved to `kvledger.local_store.lease_socket`."""

import sys
from typing import TYPE_CHECKING

import kvledger.local_store.lease_socket

if TYPE_CHECKING:
    from kvledger.local_store.lease_socket import *  # noqa: F403

sys.modules[__name__] = kvledger.local_store.lease_socket
