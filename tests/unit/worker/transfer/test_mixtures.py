"""Generated jobs in which each block draws its own origin (store, format, shards) and outcome (code, exception, damage).

The rules: a block that counts has the right bytes, memory that may move is not free, and a fault costs only what it must.
"""

from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from kvledger.keys import CHECKED, COMPRESSED, RETIRED, Form
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.worker.memory.compression import unpack
from kvledger.worker.transfer.load.loads import DirectLoad, StagedLoad
from kvledger.worker.transfer.load.queue import LoadQueue
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue
from tests.support.ledgers import make_job
from tests.unit.worker.ranks import PASSED, Rank, block_of, objects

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
        blocks.append(Block(number, form, draw(st.booleans()), outcome))
    return direct, blocks


def loading_rank(direct, blocks, late):
    """The rank, and the client and the backend of its new store."""
    rank = Rank(shards=2, direct=direct)
    new, new_backend = rank.upgrade_store()
    note_late_memory(new, late)
    note_late_memory(rank.store, late)
    rank.cache.zero_()
    for block in blocks:
        store, backend = (rank.store, rank.backend) if block.in_old_store else (new, new_backend)
        backend.objects |= stored(block)
        if block.outcome in (*LATE, *FINAL):
            store.answers["get", block.number] = OSError() if block.outcome == "raises" else block.outcome
    return rank, new, new_backend


def run_load(rank, direct, blocks, order):
    numbers, forms = tuple(block.number for block in blocks), tuple(block.form for block in blocks)
    if direct:
        DirectLoad(rank.context, rank.staging).run(rank.start(Kind.LOAD, numbers, forms=forms), PASSED)
        return
    load = StagedLoad(rank.context, rank.staging)
    queue = LoadQueue(load, lambda _: PASSED, threads=4, batch_bytes=1 << 20)
    names = tuple(bytes([number]) for number in numbers)
    rank.ledger.accept(make_job(1, Kind.LOAD, block_ids=numbers, hashes=names, epoch="e", forms=forms))
    running = []
    while running := running + list(iter(lambda: queue.take(iter([False, True, True, True]).__next__), None)):
        assert rank.ledger.is_open(1)
        queue.run(running.pop(order.randrange(len(running))))


@settings(max_examples=400, database=None)
@given(loads(), st.randoms(use_true_random=False))
def test_a_mixed_load(case, order):
    (direct, blocks), late = case, []
    rank, _, new = loading_rank(direct, blocks, late)
    run_load(rank, direct, blocks, order)

    if direct and late:
        assert (rank.reports(), rank.ledger.quarantined()) == ([], {1})
        rank.now = 1e6
        rank.ledger.expire()
    assert not any(is_free(rank, address) for address in late)
    assert bool(rank.staging.quarantined()) == bool(late)
    ((result, bad),) = rank.reports()
    faulty = {position for position, block in enumerate(blocks) if block.outcome != "right"}
    assert faulty <= set(bad)
    assert (result is Result.DONE) == (not bad) == (not faulty)
    for position, block in enumerate(blocks):
        is_right = torch.equal(rank.cache[block.number], rank.kv[block.number])
        assert is_right or (position in bad and (direct or not rank.cache[block.number].any()))
        gone = stored(block).keys() - new.objects.keys() - rank.backend.objects.keys()
        assert not gone or block.outcome in DAMAGE, "only a wrong object is removed"
    if len(faulty) == 1 and (block := blocks[min(faulty)]).outcome in ("flipped", "foreign"):
        assert stored(block).keys() - new.objects.keys() - rank.backend.objects.keys()
        assert rank.faults.counts()["get wrong checksum"] == 1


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
    return unpack(row, len(data)) and row.tobytes()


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
