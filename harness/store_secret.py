"""The secret of the engines that the demo, the tests and the benchmarks run on a master of their own."""

import os
from pathlib import Path

from kvledger.local_store.own_secret import OwnSecret


def store_secret() -> str:
    """The value for `store_secret`: a private file, which is the same in all of this user's processes."""
    secret = OwnSecret(Path(f"/tmp/kvledger-harness-{os.geteuid()}"), None)
    secret.materials()
    if secret.file is None:
        raise RuntimeError(f"no secret can be kept in {secret.places[0]}; remove that directory")
    return str(secret.file)
