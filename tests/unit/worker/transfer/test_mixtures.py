"""Generated jobs in which each block draws its own origin (store, format, shards) and outcome (code, exception, damage).

The rules: a block that counts has the right bytes, memory that may move is not free, and a fault costs only what it must.
"""

import random
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.memory_store import MemoryStore
from kvledger.keys import CHECKED, COMPRESSED, RETIRED, Form
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.worker.memory.zstd_objects import decompress
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.load.loads import DirectLoad, StagedLoad, TierLoad
from kvledger.worker.transfer.load.pieces import Pieces
from kvledger.worker.transfer.load.queue import LoadQueue
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue
from tests.support.ledgers import make_job
from tests.support.old_store import JoinedStore
from tests.support.watched import for_rank
from tests.unit.worker.ranks import PASSED, Rank, block_of, faulty, objects

LATE = (Code.TRANSFER_FAIL, Code.RPC_TIMEOUT, -12345, "raises")
"""After these answers bytes may still move."""
FINAL = (Code.LEASE_EXPIRED, Code.RPC_FAIL, Code.INVALID_PARAMS)
DAMAGE = ("flipped", "foreign", "short")
FORMS = [Form(number, of) for number in (RETIRED, CHECKED) for of in (0, 1, 4)] + [Form(COMPRESSED)]


class Block(NamedTuple):
    number: int
    form: Form
    in_old_store: bool
    outcome: object


def note_late_memory(store, late):
    """From now on `late` gets the addresses of each object whose transfer may go on after its call."""

    def noting(operation, call, keys, pointers, *rest, **options):
        answers = [store.answers.get((operation, block_of(key))) for key in keys]
        raises = any(isinstance(answer, Exception) for answer in answers)
        for answer, where in zip(answers, pointers, strict=True):
            if raises or answer in LATE:
                late.extend(where if isinstance(where, list) else [where])
        return call(keys, pointers, *rest, **options)

    for method, operation in {"put": "put", "get": "get", "get_parts": "get"}.items():
        setattr(store, method, partial(noting, operation, getattr(store, method)))


def is_free(rank, address):
    """Whether a later transfer could get the staging row at this address."""
    taken = []
    while slot := rank.staging.take(1, 0.0):
        taken.append(slot)
    for slot in taken:
        rank.staging.give_back(slot)
    return any(0 <= address - slot.address < slot.pitch for slot in taken)


def stored(block):
    """The objects of a block, with the damage that it has drawn."""
    right, other = (
        objects(n, shards=block.form.of or 2, number=block.form.format) for n in (block.number, block.number ^ 1)
    )
    if block.outcome == "flipped":
        return {key: bytes(byte ^ (i % 8 == 0) for i, byte in enumerate(data)) for key, data in right.items()}
    if block.outcome == "foreign":
        return dict(zip(right, other.values(), strict=True))
    if block.outcome == "short":
        return {key: data[:-2] for key, data in right.items()}
    return {} if block.outcome == "missing" else right


@st.composite
def loads(draw):
    direct, blocks = draw(st.booleans()), []
    for number in draw(st.lists(st.integers(0, 7), min_size=1, max_size=6, unique=True)):
        form = draw(st.sampled_from(FORMS[:-1] if direct else FORMS))
        # Format 1 has no checksum, and a direct load checks only the tag.
        damage = () if form.format == RETIRED else ("foreign",) if direct else DAMAGE[:2] if form.of else DAMAGE
        outcome = draw(st.sampled_from(["right"] * 12 + ["missing", *LATE, *FINAL, *damage, *damage]))
        blocks.append(Block(number, form, not direct and draw(st.booleans()), outcome))
    return direct, blocks


def loading_rank(direct, blocks, late, **key_fields):
    """The rank, and the backend of its old store. `late` is for the new store, because the old store gets no rows."""
    rank = Rank(shards=2, direct=direct, **key_fields)
    old_backend = MemoryStore()
    old = faulty(old_backend)
    rank.context = replace(rank.context, tiers=[for_rank(JoinedStore(old), rank.context)])
    note_late_memory(rank.store, late)
    rank.cache.zero_()
    for block in blocks:
        store, backend = (old, old_backend) if block.in_old_store else (rank.store, rank.backend)
        backend.objects |= stored(block)
        if block.outcome in (*LATE, *FINAL, Code.CHECKSUM_MISMATCH):
            store.answers["get", block.number] = OSError() if block.outcome == "raises" else block.outcome
    return rank, old_backend


def run_load(rank, direct, blocks, order):
    numbers, forms = tuple(block.number for block in blocks), tuple(block.form for block in blocks)
    if direct:
        DirectLoad(rank.context, rank.staging).run(rank.start(Kind.LOAD, numbers, forms=forms), PASSED)
        return
    load = StagedLoad(rank.context, rank.staging, rank.staging.batch_objects)
    names = tuple(bytes([number]) for number in numbers)
    (old,) = rank.context.tiers
    prefetcher = Prefetcher(rank.context, old, rank.staging)
    pieces = Pieces(TierLoad(rank.context, rank.staging, old, prefetcher), threads_per_job=4, batch_bytes=1 << 20)
    queue = LoadQueue(
        load, lambda _: PASSED, threads=4, batch_bytes=1 << 20, below={old: pieces}, prefetchers={old: prefetcher}
    )
    in_old = tuple(position for position, block in enumerate(blocks) if block.in_old_store)
    places = {"forms": forms, "from_disk": in_old, "tiers": (old.tier.name,) * len(in_old)}
    rank.ledger.accept(make_job(1, Kind.LOAD, block_ids=numbers, hashes=names, epoch="e", **places))

    def next_piece():
        return queue.take(iter([False, True, True, True]).__next__) or queue.below[old].next_piece()

    running = []
    while running := running + list(iter(next_piece, None)):
        assert rank.ledger.is_open(1)
        queue.run(running.pop(order.randrange(len(running))))
    old.close(0.0)


@settings(max_examples=400, database=None)
@given(loads(), st.randoms(use_true_random=False))
def test_a_mixed_load(case, order):
    (direct, blocks), late = case, []
    rank, old = loading_rank(direct, blocks, late)
    run_load(rank, direct, blocks, order)

    if direct and late:
        assert (rank.reports(), rank.ledger.quarantined()) == ([], {1})
        rank.clock.now = 1e6
        rank.ledger.expire()
    assert not any(is_free(rank, address) for address in late)
    assert bool(rank.staging.quarantined()) == bool(late)
    ((result, bad),) = rank.reports()
    failing = {position for position, block in enumerate(blocks) if block.outcome != "right"}
    assert failing <= set(bad)
    assert (result is Result.DONE) == (not bad) == (not failing)
    for position, block in enumerate(blocks):
        is_right = torch.equal(rank.cache[block.number], rank.kv[block.number])
        assert is_right or (position in bad and (direct or not rank.cache[block.number].any()))
        gone = stored(block).keys() - old.objects.keys() - rank.backend.objects.keys()
        assert not gone or block.outcome in DAMAGE, "only a wrong object is removed"
    if len(failing) == 1 and (block := blocks[min(failing)]).outcome in ("flipped", "foreign"):
        assert stored(block).keys() - old.objects.keys() - rank.backend.objects.keys()
        assert rank.faults.counts()["get wrong checksum"] == 1
    if all(blocks[position].in_old_store for position in failing):
        assert rank.health.is_up("load")


def test_an_object_of_the_old_store_that_fails_mooncakes_own_check_is_removed():
    blocks = [Block(2, Form(), True, Code.CHECKSUM_MISMATCH)]
    rank, old = loading_rank(False, blocks, [])
    run_load(rank, False, blocks, random.Random(0))
    assert (rank.reports(), rank.faults.counts()) == ([(Result.FAILED, (0,))], {"get wrong checksum": 1})
    assert len(old.objects) == 1, "the other rank's object stays"


SAVES = st.dictionaries(
    st.integers(0, 7),
    st.tuples(
        st.sampled_from(["new"] * 6 + ["there", Code.RPC_FAIL, "raises"]),
        st.sampled_from([0] * 10 + ["refused once", Code.NO_AVAILABLE_HANDLE, Code.INVALID_PARAMS, *LATE]),
        st.sampled_from([1, 2]),
    ),
    min_size=1,
    max_size=4,
)
"""For each block: the answer to the probe, the answer to the put, and its job."""


def saving_rank(blocks, number, late):
    rank = Rank(format=number)
    note_late_memory(rank.store, late)
    for block, (probe, put, _) in blocks.items():
        rank.backend.objects |= objects(block, number=number) if probe == "there" else {}
        for operation, answer in (
            ("exists", probe),
            ("put", Code.NO_AVAILABLE_HANDLE if put == "refused once" else put),
        ):
            if answer not in ("new", "there", 0):
                rank.store.answers[operation, block] = OSError() if answer == "raises" else answer
    return rank


def unpacked(data, size):
    row = np.frombuffer(data.ljust(size), np.uint8).copy()
    return decompress(row, len(data)) and row.tobytes()


@settings(max_examples=400, database=None)
@given(SAVES, st.sampled_from([CHECKED, COMPRESSED]))
def test_a_mixed_call_of_saves(blocks, number):
    late = []
    rank = saving_rank(blocks, number, late)
    threads = StagedSave(rank.context, rank.staging, SendQueue(rank.clock), refused_retry_s=0.1)
    jobs = {job: mine for job in (1, 2) if (mine := tuple(b for b in blocks if blocks[b][2] == job))}
    for job_id, mine in jobs.items():
        threads.gather(rank.start(Kind.STORE, mine, job_id), PASSED)
    rank.cache.zero_()  # the blocks have a new owner
    while batches := threads.send_queue.drain():
        threads.send(batches)
        for block, (_, put, _) in blocks.items():
            if put == "refused once":
                rank.store.answers.pop(("put", block), None)

    reports = {report.job_id: report for report in rank.ledger.take_reports()}
    assert reports.keys() == jobs.keys()
    assert not any(is_free(rank, address) for address in late)
    assert bool(rank.staging.quarantined()) == bool(late)
    size = rank.layout.object_bytes + rank.context.objects.checksum.trailer_bytes
    for job_id, mine in jobs.items():
        for position, block in enumerate(mine):
            ((key, right),) = objects(block, number=number).items()
            assert position in reports[job_id].bad or key in rank.backend.objects
            assert unpacked(rank.backend.objects.get(key, right), size) == unpacked(right, size)
    assert not {b for operation, sent in rank.calls() if operation == "put" for b in sent if blocks[b][0] == "there"}
    if all(probe == "there" or (probe == "new" and put in (0, "refused once")) for probe, put, _ in blocks.values()):
        assert ({report.result for report in reports.values()}, rank.health.is_up("store")) == ({Result.DONE}, True)
    assert not (late and rank.health.is_up("store"))
