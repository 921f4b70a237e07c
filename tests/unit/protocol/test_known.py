"""Known hashes: a bounded set that forgets what was noted longest ago."""

from kvledger.protocol.known import KnownHashes


def make_known(*hashes: bytes, capacity: int = 8) -> KnownHashes:
    known = KnownHashes(capacity)
    known.add(hashes)
    return known


def test_remembers_at_least_half_of_its_capacity_and_no_more_than_all_of_it():
    known = make_known(capacity=10)
    for n in range(1, 100):
        known.add([bytes([n])])
        assert len(set(known)) <= 10
        assert all(bytes([m]) in known for m in range(max(1, n - 4), n + 1))


def test_forgets_the_older_half_first():
    known = make_known(b"a", b"b", capacity=4)
    known.add([b"c"])
    known.add([b"b", b"d"])

    assert b"a" not in known
    assert set(known) == {b"b", b"c", b"d"}
    assert len(set(known)) == 3


def test_one_place_is_one_hash():
    known = make_known(b"a", capacity=1)
    known.add([b"b"])
    assert set(known) == {b"b"}


def test_among_finds_what_is_in_either_half():
    known = make_known(b"a", b"b", capacity=4)
    known.add([b"c"])
    assert all(known.among([b"x", h]) == {h} for h in (b"a", b"b", b"c"))
    assert not known.among([b"x", b"y"])


def test_a_discarded_hash_is_gone_and_an_unknown_one_is_no_error():
    known = make_known(b"a", b"b")
    known.discard([b"x", b"a"])

    assert b"a" not in known
    assert b"b" in known


def test_clear_forgets_everything():
    known = make_known(b"a", b"b")
    known.clear()

    assert b"a" not in known
    assert len(set(known)) == 0


def test_only_a_renewed_hash_outlives_two_agings():
    known = make_known(b"a", b"b", capacity=4)
    known.renew([b"a", b"never stored"])
    assert (known.agings, known.has_young([b"a"]), known.has_young([b"a", b"b"])) == (1, True, False)
    known.add([b"c"])
    assert (known.agings, set(known)) == (2, {b"a", b"c"})


def test_a_renewal_forgets_no_other_hash():
    known = make_known(b"a", b"b", capacity=4)
    known.renew([b"a"])
    assert set(known) == {b"a", b"b"}
