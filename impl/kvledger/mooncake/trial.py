"""Tries Mooncake's set-up in a child process, because a set-up that fails stops every thread of its process for seconds."""

import os
import pickle
import subprocess
import sys

from kvledger.errors import KvledgerError, StoreError
from kvledger.mooncake.native import MooncakeClient
from kvledger.runtime.background import call_within
from kvledger.runtime.times import TRIAL_TIMEOUT_S
from kvledger.settings.config import SPECS, Settings
from kvledger.settings.config_values import P2P_HANDSHAKE
from kvledger.settings.storage import ClientSettings, Storage


def try_set_up(settings: ClientSettings) -> None:
    """Raises StoreError unless a process with these settings can join the store now."""
    command = [sys.executable, "-P", "-m", __name__]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    # After an upgrade in place, the child runs a later release. So the settings travel by name.
    given = pickle.dumps({name: getattr(settings, name) for name in (*SPECS, "sources")})
    pipe = subprocess.PIPE
    try:
        child = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment)
        try:
            out, errors = call_within("kvledger-trial", lambda: child.communicate(given), TRIAL_TIMEOUT_S)
        finally:
            child.kill()
    except OSError as error:  # LateError, too
        raise StoreError("trial", None, f"{error}; run `kvledger doctor`") from error
    if child.returncode:
        said = (out or errors).decode(errors="replace").strip().rpartition("\n")[2]
        raise StoreError("trial", None, said or f"it ended with status {child.returncode}; run `kvledger doctor`")


def _main() -> None:
    """The child gives no memory, or other engines would save their blocks there."""
    given = pickle.load(sys.stdin.buffer)
    settings = Settings(**{name: given[name] for name in given.keys() & {*SPECS, "sources"}})
    storage = Storage(settings=settings, master=settings.master, hostname=settings.local_hostname)
    try:
        client = MooncakeClient.connect(storage.client(), segment_bytes=0, buffer_bytes=0, name="trial")
    except KvledgerError as error:
        os.write(1, f"\n{error}".encode())
        os._exit(1)
    if (
        settings.metadata_server != P2P_HANDSHAKE
    ):  # that server must forget the child; elsewhere a close only takes time
        client.close(0.0)
    os._exit(0)


if __name__ == "__main__":
    _main()
