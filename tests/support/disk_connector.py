"""kvledger for a real engine that must not end before Mooncake has written its objects to the SSD tier."""

import os
from pathlib import Path
from typing import Any

from kvledger.connector import MooncakeLedgerConnector
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.ssd_folder import VARIABLE
from tests.support.limits import HANG_S
from tests.support.processes import wait_until


class WaitsForDisk(MooncakeLedgerConnector):
    """The harness takes a last snapshot when the engine is idle. With `QUICK_TIER` each object has its own files."""

    def snapshot(self) -> dict[str, Any]:
        figures = super().snapshot()
        if not figures["open_jobs"] and not figures["generations"]:
            disk, port = Path(os.environ[VARIABLE]), int(os.environ["TEST_MASTER_HTTP_PORT"])
            wait_until(lambda: len(list(disk.rglob("*.meta"))) >= len(list_keys(port)), HANG_S, 0.1)
        return figures
