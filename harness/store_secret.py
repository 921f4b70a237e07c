"""The secret of the engines that the demo, the tests and the benchmarks run on a master of their own."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvledger.local_store.own_secret import OwnSecret
from kvledger.settings.config_values import OFF, UPGRADE_WORD


def store_secret(settings: Mapping[str, Any] | None = None) -> str:
    """The value for `store_secret` beside these settings: a private file, which is the same in all of this user's processes.

    Direct transfers cannot encrypt, so they get `off`.
    """
    settings = settings or {}
    is_staged = settings.get("disk_dir") or UPGRADE_WORD in (settings.get("master_server_address") or "")
    if settings.get("transfer_mode") == "direct" and not is_staged:
        return OFF
    secret = OwnSecret(Path(f"/tmp/kvledger-harness-{os.geteuid()}"), None)
    secret.materials()
    if secret.file is None:
        raise RuntimeError(f"no secret can be kept in {secret.places[0]}; remove that directory")
    return str(secret.file)
