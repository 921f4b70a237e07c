"""kvledger as the suite drives it: on the harness's clock, its compute fence an event on the rank's stream."""

import ctypes
import hashlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

from kvledger.assembly import Parts
from kvledger.cipher import Cipher
from kvledger.connector import MooncakeLedgerConnector
from kvledger.runtime.faults import Faults
from kvledger.worker.memory.one_pass import OnePass
from kvledger_conformance import stream

SECRET = hashlib.sha256(b"the suite's secret").digest()
"""It is fixed, so that a script gives the same names in each run."""


class StreamFence:
    """Everything launched before; on a CPU kvledger's own would be nothing, for there the forward has returned."""

    def __init__(self, _device: Any) -> None:
        self._event = stream.recorded()

    def wait(self, *_bound: float) -> None:
        """Until all of it has run."""
        self._event.synchronize()


class DrivenConnector(MooncakeLedgerConnector):
    """kvledger itself; `drive` gives it the parts of each engine.

    It encrypts, as it does by default on the local store. The suite's store has a master, so the secret must be named.
    """

    secret_file: ClassVar[str]

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        extra = vllm_config.kv_transfer_config.kv_connector_extra_config
        extra.setdefault("store_secret", "off" if extra.get("transfer_mode") == "direct" else self.secret_file)
        super().__init__(vllm_config, role, kv_cache_config)


class HiddenObjects:
    """Notes the key behind each name that kvledger hides in this process, until `close`."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[str, Cipher]] = {}
        hide = Cipher.names

        def hide_and_note(cipher: Cipher, keys: Iterable[str]) -> list[str]:
            keys = list(keys)
            names = hide(cipher, keys)
            self._known.update({name: (key, cipher) for name, key in zip(names, keys, strict=True)})
            return names

        self._patch = mock.patch.object(Cipher, "names", hide_and_note)
        self._patch.start()

    def close(self) -> None:
        self._patch.stop()

    def plain_key(self, name: str) -> str:
        """A name that is not hidden stays as it is."""
        return self._known[name][0] if name in self._known else name

    def plain_bytes(self, name: str, data: bytes) -> bytes:
        """The decrypted object, which is empty if `data` is not authentic."""
        if name not in self._known:
            return data
        key, cipher = self._known[name]
        row = ctypes.create_string_buffer(data, len(data))
        address = ctypes.addressof(row)
        return ctypes.string_at(address, cipher.decrypt_whole(key, name, address, len(data), address))


@contextmanager
def in_plain_sight() -> Iterator[None]:
    """Lets the suite see two things that it would miss.

    kvledger only logs an error in its hints, counters and lookups; here the error raises. And the suite can hold only copies
    that PyTorch makes, so blocks are copied as on a GPU. The project's `tests/formal/schedules` cover the copy loop of a CPU.
    """
    with mock.patch.object(Faults, "contained", nullcontext), mock.patch.object(OnePass, "reaches_blocks", new=False):
        yield


def drive(clock: Any, folder: Path) -> None:
    """The next engine's connectors measure time by `clock`, and find their secret in `folder`."""
    file = folder / "store-secret"
    file.touch(mode=0o600)
    file.write_text(SECRET.hex(), encoding="ascii")
    DrivenConnector.secret_file = str(file)
    # Scripts count and hold each call to the store, and the self-tests would make calls of their own.
    DrivenConnector.parts = Parts(clock=clock, record_fence=StreamFence, self_tests=False)  # type: ignore[arg-type]
