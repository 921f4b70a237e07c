"""Right key, right bytes: whatever a real store returns, no request computes on a wrong object."""

import pytest
import torch

from kvledger.keys import parse_key
from kvledger.mooncake.master_http import list_keys
from kvledger.protocol import Kind, Result
from tests.support.formats import writing_format_1
from tests.support.ranks import OBJECT_BYTES, hold, job, same_block

PROMPT = list(range(100, 117))


def read(client, key: str) -> torch.Tensor:
    buffer = torch.zeros(2 * OBJECT_BYTES, dtype=torch.uint8)
    (size,) = client.get([key], [[buffer.data_ptr()]], [[buffer.nbytes]])
    assert size > 0
    return buffer[:size]


def damage(client, key: str, how: str, other_key: str) -> None:
    data = DAMAGES[how](read(client, key), read(client, other_key))
    assert client.remove([key]) == [0]
    assert client.put([key], [[data.data_ptr()]], [[data.nbytes]]) == [0]


def flipped(data: torch.Tensor, at: int) -> torch.Tensor:
    data[at] ^= 1
    return data


DAMAGES = {
    "swapped": lambda own, other: other,
    "foreign end": lambda own, other: torch.cat([own[:40], other[40:]]),
    "cut short": lambda own, other: own[:-16],
    "zeros": lambda own, other: own.zero_(),
    "foreign start": lambda own, other: torch.cat([other[:40], own[40:]]),
    "flipped": lambda own, other: flipped(own, 9),
    "flipped sum": lambda own, other: flipped(own, -1),
}
NOTICED = [*(("staged", how) for how in DAMAGES), *(("direct", how) for how in ("swapped", "foreign end", "zeros"))]


def key_of(rank, name: int, epoch: str = "") -> str:
    return str(rank.keys.object_key(shard=0, name=name.to_bytes(4, "big"), epoch=epoch))


@pytest.mark.parametrize(("mode", "how"), NOTICED)
def test_a_wrong_object_fails_its_load_and_is_removed(make_rank, mode, how):
    rank = make_rank(seed=1, transfer_mode=mode)
    rank.run(job(1, Kind.STORE, [0, 1, 2], [0, 1, 2]))
    damage(rank.client, key_of(rank, 1), how, key_of(rank, 2))
    rank.overwrite([6, 8])

    (report,) = rank.run(job(2, Kind.LOAD, [5, 6, 7], [0, 1, 2]))

    assert (report.result, report.bad) == (Result.FAILED, (1,))
    assert rank.side.snapshot().faults["get wrong checksum"] == 1
    assert [same_block(rank, 5 + n, rank, n) for n in (0, 2)] == [True, True]
    cleared = not any(cache[6].any() for cache in rank.caches.values())
    assert mode == "direct" or (same_block(rank, 6, rank, 8) if how == "cut short" else cleared), "no wrong byte stays"
    assert rank.client.exists([key_of(rank, n) for n in range(3)]) == [1, 0, 1]


@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_the_same_block_of_other_weights_is_a_wrong_object(make_rank, mode):
    rank = make_rank(seed=1, transfer_mode=mode)
    rank.run(job(1, Kind.STORE, [0], [0]), job(2, Kind.STORE, [1], [0], epoch="new"))
    damage(rank.client, key_of(rank, 0, "new"), "swapped", key_of(rank, 0))
    assert rank.run(job(3, Kind.LOAD, [5], [0], epoch="new"))[0].bad == (0,)


def test_an_object_that_cannot_be_removed_is_counted_and_fails_all_the_same(make_rank):
    rank = make_rank(seed=1)
    rank.run(job(1, Kind.STORE, [0], [0]))
    damage(rank.client, key_of(rank, 0), "flipped", key_of(rank, 0))
    rank.client.remove = lambda keys: [-900] * len(keys)
    assert [r.result for r in rank.run(job(2, Kind.LOAD, [5], [0]))] == [Result.FAILED]
    assert rank.side.snapshot().faults == {"get wrong checksum": 1, "remove RPC_FAIL": 1}


@pytest.mark.parametrize("readers", [1, 2, 4])
@pytest.mark.parametrize(("mode", "how"), [("staged", "flipped"), ("staged", "swapped"), ("direct", "swapped")])
def test_an_engine_of_any_size_computes_the_prefix_again(engines, readers, mode, how):
    first, second = (engines(ranks=ranks, heads=4, transfer_mode=mode) for ranks in (2, readers))
    third_block = first.add("a", PROMPT).block_hashes[2]
    first.run_to_idle()
    rank0, rank1 = sorted(key for key in first.stored_keys() if first.hash_in(key) == third_block)
    damage(first.clients["rank0"], rank1, how, rank0)

    second.add("b", PROMPT)

    second.assert_right()
    assert any("get wrong checksum" in rank.connector.rank_side.snapshot().faults for rank in second.ranks)
    assert sum(second.hash_in(key) == third_block for key in second.stored_keys()) == readers + (readers == 4)


def test_without_checksums_the_answer_is_wrong(engines):
    """The negative control."""
    first, second = (engines(integrity="off", store_secret="off") for _ in range(2))
    hashes = first.add("a", PROMPT).block_hashes
    first.run_to_idle()
    keys = {parse_key(key).block_hash: key for key in list_keys(first.store.metrics_port) if first.cache_prefix in key}
    damage(first.clients["rank0"], keys[hashes[3]], "swapped", keys[hashes[0]])
    second.add("b", PROMPT)
    with pytest.raises(AssertionError):
        second.assert_right()


def test_objects_are_removed_if_a_pinned_block_was_given_away(engines):
    engine = engines(transfer_mode="direct")
    gate = hold(engine.clients["rank0"], "put")
    request = engine.add("a", PROMPT)
    engine.run(lambda: request.is_finished() and gate.reached.is_set())
    engine.pool.evict_blocks({min(engine.connector.scheduler_side.view().ledger.pins)})  # as when vLLM reuses a block
    gate.open()
    engine.run_to_idle()
    assert engine.connector.snapshot()["faults"] == {"pinned block changed": 1}
    assert engine.connector.snapshot()["store_jobs"]["done"] == 1
    assert not engine.connector.scheduler_side.view().ledger.known
    engine.run(lambda: not engine.stored_keys())


def test_blocks_that_are_read_after_their_release_are_not_stored(make_rank):
    rank = make_rank(seed=1, max_batch_bytes=OBJECT_BYTES)
    store = rank.threads.save
    add = store.send_queue.add
    store.send_queue.add = lambda batch: (store.context.ledger.copied(1), add(batch))  # the bug: copied after one slot
    (report,) = rank.run(job(1, Kind.STORE, [0, 1, 2], [0, 1, 2]))
    assert (report.result, rank.side.snapshot().faults) == (Result.FAILED, {"copy after release": 1})
    assert rank.client.exists([key_of(rank, 1), key_of(rank, 2)]) == [0, 0]


def test_engines_without_checksums_read_what_they_stored_before_and_others_do_not_read_their_objects(engines):
    with writing_format_1():
        engines(integrity="off").serve("a", PROMPT[:9])
    assert engines(integrity="off", read_format_1=False).serve("a", PROMPT) == 8
    readers = ({"integrity": "off"}, {"read_format_1": True}, {})
    hits = [engines(**settings, role="kv_consumer").serve("a", PROMPT) for settings in readers]
    assert hits == [(len(PROMPT) - 1) // 4 * 4, 8, 0]
