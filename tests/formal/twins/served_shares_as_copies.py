"""Puts the fault of `shares_as_copies.py` into every process of a real engine. Import it only as `kv_connector_module_path`.

The engine's run-time check is on if KVLEDGER_TEST_CHECKED is 1.
"""

import contextlib
import os

from kvledger.connector import MooncakeLedgerConnector
from tests.formal.twins.shares_as_copies import put_back

__all__ = ["MooncakeLedgerConnector"]

_until_the_process_ends = contextlib.ExitStack()
_until_the_process_ends.enter_context(put_back(checked=os.environ["KVLEDGER_TEST_CHECKED"] == "1"))
