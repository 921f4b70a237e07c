"""Direct transfers notice a flipped bit only with Mooncake's own checksum."""

import ctypes
import multiprocessing
from types import SimpleNamespace
from typing import Any

import pytest

from kvledger.keys import KeySpace
from kvledger.mooncake.native import MooncakeClient
from kvledger.protocol import Kind, Result
from tests.support.ranks import OBJECT_BYTES, Rank, job, make_storage, same_block

pytestmark = pytest.mark.mooncake_interface


def load_after_a_bit_flipped(master: str) -> dict[str, Any]:
    """This process owns the store's memory, so it can change the second of three objects in place."""
    store: Any = SimpleNamespace(master_address=master)
    memory = MooncakeClient.connect(make_storage(store).client(), segment_bytes=16 << 20, name="memory")
    rank = Rank(store, KeySpace(namespace="ns"), seed=1, transfer_mode="direct")
    rank.run(job(1, Kind.STORE, [0, 1, 2], [0, 1, 2]))
    keys = [str(rank.keys.object_key(shard=0, name=n.to_bytes(4, "big"))) for n in range(3)]
    (replica,) = memory._native.get_replica_desc(keys[1])
    address = replica.get_memory_descriptor().buffer_descriptor.buffer_address
    ctypes.c_uint8.from_address(address + OBJECT_BYTES // 2).value ^= 1

    (report,) = rank.run(job(2, Kind.LOAD, [5, 6, 7], [0, 1, 2]))

    seen = {
        "report": (report.result, report.bad),
        "used and wrong": [n for n in range(3) if n not in report.bad and not same_block(rank, 5 + n, rank, n)],
        "counted": rank.side.snapshot().faults.get("get wrong checksum", 0),
        "stored": rank.client.exists(keys),
    }
    rank.side.close()
    memory.close(3.0)
    return seen


@pytest.mark.parametrize(
    ("switch", "expected"),
    [
        ("1", {"report": (Result.FAILED, (1,)), "used and wrong": [], "counted": 1, "stored": [1, 0, 1]}),
        ("0", {"report": (Result.DONE, ()), "used and wrong": [1], "counted": 0, "stored": [1, 1, 1]}),
    ],
)
def test_a_flipped_bit_is_refused_only_with_the_checksum_of_mooncake(bare_master, monkeypatch, switch, expected):
    monkeypatch.setenv("MOONCAKE_STORE_CHECKSUM", switch)
    with multiprocessing.get_context("spawn").Pool(1) as process:  # Mooncake may have read the variable in this process
        assert process.apply_async(load_after_a_bit_flipped, [bare_master]).get(120) == expected
