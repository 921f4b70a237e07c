"""Which objects get their leases renewed."""

from kvledger.keys import KeySpace
from kvledger.scheduler.retention.leases import KEYS_PER_CALL, Leases


def test_a_block_that_was_missing_for_a_moment_is_leased_again():
    """A new leader denies objects until their memory owner has joined it. That is too short to meet on real masters."""
    answers = iter([1, 0, 1])
    leases = Leases(lambda keys: [next(answers)] * len(keys), KeySpace(namespace="ns"), 1, "")
    leases.search([b"a"])
    leases.renew({b"a"})
    assert b"a" not in leases.found
    leases.renew({b"a"})
    assert b"a" in leases.found


def test_a_prefix_of_several_calls_is_leased_but_for_the_blocks_that_lack_a_shard():
    space = KeySpace(namespace="ns")
    names = [number.to_bytes(4) for number in range(KEYS_PER_CALL + 2)]
    stored = {
        *space.object_keys(shard=0, names=names[1:], epoch="e"),
        *space.object_keys(shard=1, names=names[:-1], epoch="e"),
    }
    leases = Leases(lambda keys: [int(key in stored) for key in keys], space, 2, "e")
    leases.search(names)
    assert leases.found == set(names[1:-1])
