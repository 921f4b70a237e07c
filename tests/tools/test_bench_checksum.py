"""The benchmark of checksums compares what it says."""

import contextlib

from bench import checksum
from bench.connectors import on_new_store
from demo.audit import store_client
from kvledger.worker.checksum import ENTRY_BYTES, KeyedChecksum


def test_only_one_side_has_checksums_and_each_head_has_a_sum(monkeypatch):
    trailers, write = set(), KeyedChecksum.write

    def noting(self, rows, keys):
        trailers.add(self.trailer_bytes)
        write(self, rows, keys)

    monkeypatch.setattr(KeyedChecksum, "write", noting)
    monkeypatch.setattr(checksum, "REPETITIONS_OF_A_PAIR", 1)
    with (
        on_new_store(checksum.STORE_BYTES) as store,
        contextlib.closing(store_client(store.master_address, 1 << 20)) as client,
    ):
        put, writing, get, checking = checksum.transfers(client, "staged", heads=8, pairs=2)
    assert trailers == {8 * ENTRY_BYTES}
    assert all(rate.kvledger and rate.raw and rate.ratio == rate.kvledger / rate.raw for rate in (put, get))
    assert all(cost.kvledger and cost.raw == 0 for cost in (writing, checking))
