"""Copies from the old store of an upgrade to the new store. Each block draws its own fate."""

from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st

from harness.memory_store import MemoryStore
from kvledger.keys import CHECKED, COMPRESSED, ENCRYPTED, Form
from kvledger.mooncake.codes import Code
from kvledger.protocol import Use
from kvledger.worker.transfer.keeper.errands import Keeper
from tests.support.ciphers import decrypted_bytes
from tests.support.limits import HANG_S
from tests.support.old_store import JoinedStore
from tests.support.watched import for_rank
from tests.unit.worker.ranks import block_of
from tests.unit.worker.transfer.test_encrypted_transfers import BLOCKS, SECRET, EncryptedRank
from tests.unit.worker.transfer.test_mixtures import LATE, Block, is_free, loading_rank, stored

FATES = st.tuples(
    st.sampled_from([True, True, True, False]),
    st.sampled_from(["right"] * 8 + ["missing", "foreign", "flipped", Code.TRANSFER_FAIL, Code.LEASE_EXPIRED]),
    st.sampled_from([0] * 6 + [Code.INVALID_PARAMS, *LATE]),
)
"""Whether the old store has the object, what its get brings, and the answer to its put."""


def end_request(rank, old, numbers):
    """The request has loaded these blocks from the old store."""
    names = tuple(bytes([number]) for number in numbers)
    keeper = Keeper(replace(rank.context, tiers=[old]), old, rank.staging, lambda: False)
    keeper.used(Use("e", names, from_disk=names, tiers=(old.tier.name,) * len(names)))
    keeper.close(HANG_S)
    old.close(0.0)
    assert not [fault for fault in rank.faults.counts() if fault.startswith("bug")]


@settings(max_examples=200, database=None)
@given(st.sampled_from([CHECKED, COMPRESSED]), st.dictionaries(st.integers(0, 7), FATES, min_size=2, max_size=5))
def test_only_right_objects_are_copied_and_a_late_put_keeps_its_memory(number, fates):
    blocks = [Block(block, Form(number), *origin) for block, (*origin, _) in fates.items()]
    rank, _ = loading_rank(False, blocks, late := [], format=number)
    for block, (*_, answer) in fates.items():
        if answer:
            rank.store.answers["put", block] = OSError() if answer == "raises" else answer
    before = set(rank.backend.objects)
    end_request(rank, *rank.context.tiers, fates)

    # The rank has the last shard.
    right = dict(stored(block).popitem() for block in blocks if block.in_old_store and block.outcome == "right")
    copied = {key: data for key, data in rank.backend.objects.items() if key not in before}
    assert copied.items() <= right.items(), "wrong KV"
    assert not any(is_free(rank, address) for address in late)
    if not late and all(block.outcome not in LATE for block in blocks):
        assert copied.keys() == {key for key in right if not fates[block_of(key)][-1]}


def test_an_object_of_format_4_is_copied_with_its_content():
    rank = EncryptedRank(compress=True, key_format=ENCRYPTED)
    rank.save()
    old = MemoryStore(rank.backend.objects.copy())
    rank.backend.objects.clear()
    end_request(rank, for_rank(JoinedStore(old), rank.context), BLOCKS)
    new, was = (
        {key: decrypted_bytes(SECRET, key, data) for key, data in one.objects.items()} for one in (rank.backend, old)
    )
    assert new == was
    assert sum(map(bool, new.values())) == len(BLOCKS)
