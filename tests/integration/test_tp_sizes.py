"""Ranks of different tensor parallel sizes read each other's objects, byte for byte, out of a real Mooncake store."""

import dataclasses

import pytest
import torch

from kvledger.keys import Form, Heads
from kvledger.protocol import Kind, Result
from kvledger.worker.memory.head_layouts import InseparableHeadsError
from tests.support.ranks import BLOCKS, LAYERS, Rank, job, make_caches

HEADS, TOKENS, CONTENT = 8, 16, 12
STORED, TARGETS, NAMES = [1, 5, 2, 7], [3, 4, 9, 8], [0, 1, 2, 3]
WHOLE = make_caches("cpu", 1, LAYERS, (BLOCKS, HEADS, TOKENS, CONTENT))


def interleaved(caches: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """The same numbers in caches that keep the heads of a token side by side."""
    return {name: tensor.transpose(1, 2).contiguous().transpose(1, 2) for name, tensor in caches.items()}


@pytest.fixture
def make_engine(make_rank, keys):
    """All ranks of an engine, each with its heads of the `whole` caches; empty without them."""

    def make(
        tp: int, whole: dict[str, torch.Tensor] | None = None, *, turn: bool = False, mode: str = "staged"
    ) -> list[Rank]:
        shards = min(tp, HEADS)
        space = dataclasses.replace(keys, heads=Heads(HEADS, shards))
        ranks = []
        for number in range(tp):
            width, replicas = HEADS // shards, tp // shards
            caches = {f"layer{i}": torch.zeros(BLOCKS, width, TOKENS, CONTENT) for i in range(LAYERS)}
            if whole is not None:
                first = number // replicas * width
                caches = {name: tensor[:, first : first + width].contiguous() for name, tensor in whole.items()}
            caches = interleaved(caches) if turn else caches
            ranks.append(make_rank(space, rank=number, replicas=replicas, caches=caches, transfer_mode=mode))
        return ranks

    return make


def assembled(ranks: list[Rank], name: str, block: int) -> torch.Tensor:
    """All heads of one block of one layer."""
    apart = ranks[:: max(1, len(ranks) // HEADS)]
    return torch.cat([rank.caches[name][block] for rank in apart])


EVERY_WAY = pytest.mark.parametrize(
    "how", [{}, {"turn": True}, {"mode": "direct"}], ids=["staged", "staged, tokens first", "direct"]
)


@EVERY_WAY
@pytest.mark.parametrize(("writers", "readers"), [(1, 2), (2, 1), (1, 4), (4, 2), (2, 4), (1, 16), (16, 2), (4, 4)])
def test_every_size_reads_what_every_other_has_stored(make_engine, writers, readers, how):
    for rank in make_engine(writers, WHOLE, **how):
        assert rank.run(job(1, Kind.STORE, STORED, NAMES))[0].result is Result.DONE
    shards = min(writers, HEADS)
    loaders = make_engine(readers, **how)
    for rank in loaders:
        (report,) = rank.run(job(2, Kind.LOAD, TARGETS, NAMES, reply_to="r", forms=(Form(of=shards),) * len(NAMES)))
        assert (report.result, report.bad) == (Result.DONE, ())
    for stored, target in zip(STORED, TARGETS, strict=True):
        assert all(torch.equal(assembled(loaders, name, target), WHOLE[name][stored]) for name in WHOLE)


@EVERY_WAY
def test_one_job_may_read_blocks_of_several_sizes_in_its_own_epoch(make_engine, how):
    for writers, blocks, names in ((1, [1], [0]), (2, [5, 2], [1, 2]), (4, [7], [3])):
        for rank in make_engine(writers, WHOLE, **how):
            rank.run(job(1, Kind.STORE, [block + 1 for block in blocks], names))  # KV of the old weights
            rank.run(job(2, Kind.STORE, blocks, names, epoch="new"))
    loaders = make_engine(2, **how)
    for rank in loaders:
        forms = tuple(Form(of=of) for of in (1, 0, 2, 4))
        assert rank.run(job(2, Kind.LOAD, TARGETS, NAMES, reply_to="r", forms=forms, epoch="new"))[0].bad == ()
    for stored, target in zip(STORED, TARGETS, strict=True):
        assert all(torch.equal(assembled(loaders, name, target), WHOLE[name][stored]) for name in WHOLE)


def test_direct_transfers_refuse_a_cache_that_keeps_the_heads_of_a_token_side_by_side(make_engine):
    with pytest.raises(InseparableHeadsError, match="one after the other"):
        make_engine(2, turn=True, mode="direct")


@EVERY_WAY
def test_a_block_of_which_one_piece_is_gone_is_not_loaded(make_engine, how):
    writers = make_engine(4, WHOLE, **how)
    for rank in writers:
        rank.run(job(1, Kind.STORE, STORED, NAMES))
    writers[1].client.remove(writers[1].keys.object_keys(shard=1, names=[(2).to_bytes(4, "big")]))
    first, second = make_engine(2, **how)
    assert first.run(job(2, Kind.LOAD, TARGETS, NAMES, forms=(Form(of=4),) * 4))[0].bad == (2,)
    assert second.run(job(2, Kind.LOAD, TARGETS, NAMES, forms=(Form(of=4),) * 4))[0].bad == ()


PROMPT = list(range(100, 124))
"""Six blocks, of which a hit may bring five."""


@pytest.mark.parametrize("mode", ["staged", "direct"])
@pytest.mark.parametrize(("writers", "readers"), [(1, 2), (2, 1), (4, 1), (2, 4)])
def test_engines_of_different_sizes_hit_each_others_blocks(engines, writers, readers, mode):
    """And go on with what they add themselves: the first reads that again."""
    first, second = (engines(ranks=ranks, heads=4, transfer_mode=mode) for ranks in (writers, readers))
    assert first.connector.snapshot()["namespace"] == second.connector.snapshot()["namespace"]
    first.serve("a", PROMPT)
    assert second.serve("b", [*PROMPT, *range(200, 212)]) == len(PROMPT)
    assert first.serve("c", [*PROMPT, *range(200, 212), 1]) == 12
    for engine in (first, second):
        engine.assert_right()


def test_what_engines_of_another_size_have_decoded_follows_their_prompts(engines):
    """One computes prompts, one answers and writes back, and the next turn of the talk hits what both have stored."""
    engines(role="kv_producer", ranks=1, heads=4).serve("a", PROMPT)
    answering = engines(role="kv_consumer", save_decode_cache=True, ranks=2, heads=4)
    answer = answering.add("a", [*PROMPT, 1], max_tokens=12)
    answering.run_to_idle()
    assert answering.connector.snapshot()["hit_tokens"] == len(PROMPT)
    said = list(answer.all_token_ids)
    for ranks in (1, 4):
        following = engines(role="kv_consumer", ranks=ranks, heads=4)
        assert following.serve("b", [*said, 2, 3]) == len(said) // 4 * 4
        following.assert_right()


def test_where_it_is_switched_off_nothing_is_shared(engines):
    first, second = engines(ranks=1, heads=4, share_tp="off"), engines(ranks=2, heads=4, share_tp="off")
    assert first.connector.snapshot()["namespace"] != second.connector.snapshot()["namespace"]


RDMA, DIRECT = {"protocol": "rdma"}, {"transfer_mode": "direct"}


@pytest.mark.parametrize(("writer", "reader"), [(DIRECT, RDMA), (RDMA, DIRECT), (RDMA, RDMA)], ids=str)
@pytest.mark.parametrize(("writers", "readers"), [(1, 1), (1, 2), (4, 2)])
def test_the_staged_default_of_rdma_shares_with_direct_engines(engines, writer, reader, writers, readers):
    facts = {"heads": 4} | ({"store_secret": "off"} if DIRECT in (writer, reader) else {})
    first, second = engines(ranks=writers, **facts | writer), engines(ranks=readers, **facts | reader)
    first.serve("a", PROMPT)
    assert second.serve("b", [*PROMPT, 1]) == len(PROMPT)
    assert second.connector.snapshot()["load_jobs"]["done"] == 1
    second.assert_right()
