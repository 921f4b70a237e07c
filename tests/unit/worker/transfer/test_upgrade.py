"""Generated loads during an upgrade of the store, whose objects are stored again. Each block draws its own origin and fate."""

from hypothesis import given, settings
from hypothesis import strategies as st

from kvledger.keys import CHECKED, COMPRESSED, Form
from kvledger.mooncake.codes import Code
from tests.unit.worker.ranks import block_of
from tests.unit.worker.transfer.test_mixtures import LATE, Block, is_free, loading_rank, run_load, stored, unpacked

FATES = st.tuples(
    st.sampled_from([Form(CHECKED), Form(COMPRESSED)]),
    st.sampled_from([True, True, True, False]),
    st.sampled_from(["right"] * 8 + ["missing", "foreign", Code.TRANSFER_FAIL, Code.LEASE_EXPIRED]),
    st.sampled_from([0] * 6 + [Code.NO_AVAILABLE_HANDLE, Code.RPC_FAIL, *LATE]),
)
"""The form, whether the old store has the object, what its get brings, and the answer to its put."""


@settings(max_examples=200)
@given(
    st.booleans(), st.dictionaries(st.integers(0, 7), FATES, min_size=2, max_size=5), st.randoms(use_true_random=False)
)
def test_only_right_objects_are_stored_again_and_a_late_put_keeps_its_memory(direct, fates, order):
    blocks = [Block(number, Form(CHECKED) if direct else form, *rest) for number, (form, *rest, _) in fates.items()]
    rank, new, backend = loading_rank(direct, blocks, late := [])
    rank.context.store.calls.client.loads_store = True
    for number, (*_, answer) in fates.items():
        if answer:
            new.answers["put", number] = OSError() if answer == "raises" else answer
    run_load(rank, direct, blocks, order)

    put = [block_of(key) for operation, keys in new.asked if operation == "put" for key in keys]
    assert set(put) <= {block.number for block in blocks if block.in_old_store and block.outcome == "right"}
    assert not any(is_free(rank, address) for address in late)
    if direct and late:
        assert rank.reports() == []
        return
    ((_, bad),) = rank.reports()
    size = rank.layout.object_bytes + rank.context.objects.checksum.trailer_bytes
    for position, block in enumerate(blocks):
        key, right = stored(block._replace(outcome="right")).popitem()  # the rank has the last shard
        if block.number in put and key in backend.objects:
            assert unpacked(backend.objects[key], size) == unpacked(right, size)
        if position not in bad:
            assert rank.cache[block.number].equal(rank.kv[block.number])
            assert key in backend.objects or fates[block.number][-1] or late
    if all(outcome == "right" and answer not in LATE for *_, outcome, answer in fates.values()):
        assert bad == (), "a refused put costs no hit"
