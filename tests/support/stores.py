"""Stores of a host as users start them, and numbered objects in them."""

import contextlib
import ctypes
import json
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from kvledger.mooncake.native import MooncakeClient
from tests.support.limits import HANG_S
from tests.support.processes import environment, wait_until
from tests.support.storage import client_at


def client_of(master_address: str, segment_bytes: int = 0) -> MooncakeClient:
    """A client with default settings, which gives so much memory to the store."""
    return MooncakeClient.connect(client_at(master_address), segment_bytes=segment_bytes, buffer_bytes=0, name="test")


def put_bytes(client: Any, keys: list[str], data: bytes) -> list[int]:
    """Stores the same bytes under each key. Returns Mooncake's codes."""
    memory = ctypes.create_string_buffer(data, len(data))
    return client.put(keys, [[ctypes.addressof(memory)]] * len(keys), [[len(data)]] * len(keys))


class Objects:
    """A client without memory. Object n has `size` bytes of the value n % 251."""

    def __init__(self, master_address: str, size: int = 256 << 10) -> None:
        self.client = client_of(master_address)
        self.size = size

    def put(self, numbers: Iterable[int]) -> None:
        """Waits while the store refuses, as it does until the disk has caught up."""
        for number in numbers:
            data = bytes([number % 251]) * self.size
            wait_until(
                lambda key=str(number), data=data: put_bytes(self.client, [key], data) == [0], HANG_S, pause_s=0.2
            )

    def right(self, numbers: Iterable[int]) -> list[int]:
        """The objects that one get returns with the right bytes."""
        rows = {number: ctypes.create_string_buffer(self.size) for number in numbers}
        pointers = [[ctypes.addressof(row)] for row in rows.values()]
        self.codes = self.client.get(list(map(str, rows)), pointers, [[self.size]] * len(rows))
        read = (number for number, code in zip(rows, self.codes, strict=True) if code == self.size)
        return [number for number in read if rows[number].raw == bytes([number % 251]) * self.size]

    def close(self) -> None:
        self.client.close(5)


def files_in(folder: Path) -> list[Path]:
    """The finished files of objects, oldest first."""
    return sorted((meta.with_suffix(".bucket") for meta in folder.rglob("*.meta")), key=lambda file: int(file.stem))


@contextlib.contextmanager
def store_service(log: Path, variables: dict[str, str] | None = None, **settings: Any) -> Iterator[subprocess.Popen]:
    """`kvledger store`, once it is up. It is killed at the end."""
    config = json.dumps({"kv_connector_extra_config": settings})
    command = [sys.executable, "-m", "kvledger", "store", "--kv-transfer-config", config]
    with (
        log.open("wb") as out,
        subprocess.Popen(command, stdout=out, stderr=out, env=environment(**variables or {})) as process,
    ):
        try:
            wait_until(lambda: b"the store is up" in log.read_bytes() or process.poll() is not None, 120, pause_s=0.05)
            yield process
        finally:
            process.kill()
