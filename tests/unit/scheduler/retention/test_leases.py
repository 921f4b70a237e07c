"""Which objects get their leases renewed."""

from kvledger.keys import KeySpace
from kvledger.scheduler.retention.leases import Leases


def test_a_block_that_was_missing_for_a_moment_is_leased_again():
    """A new leader denies objects until their memory owner has joined it. That is too short to meet on real masters."""
    answers = iter([1, 0, 1])
    leases = Leases(lambda keys: [next(answers)] * len(keys), KeySpace(namespace="ns"), 1, "")
    leases.search([b"a"])
    leases.renew({b"a"})
    assert b"a" not in leases.found
    leases.renew({b"a"})
    assert b"a" in leases.found
