"""Labels in names and keys, the periods of `max_age_s`, and the patterns that a master compares times with."""

import hashlib
import random
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvledger import labels
from kvledger.cipher import Cipher
from kvledger.expiry import patterns, periods
from kvledger.keys import ENCRYPTED, KeySpace, mark, parse_key, tag_in, tenant_tag
from kvledger.labels import LAST_TIME, NO_LABEL, Label, customer_of
from kvledger.secret import Secret
from kvledger.tiers.disk import layout

HASH = bytes(range(32))
SECRET = Secret(bytes(range(32)))
times = st.integers(1, LAST_TIME - 2)
ages = st.integers(10, 366 * 86_400)
any_label = st.builds(
    lambda salt, period, in_memory: Label(customer_of(salt), *period, in_memory),
    st.none() | st.text(st.characters()),
    st.just((0, 0)) | st.tuples(times, times),
    st.booleans(),
)


def key_of(label, **space):
    return KeySpace(namespace="n", **space).object_key(shard=0, name=HASH + label.suffix)


def test_a_label_has_the_documented_form():
    """The expected digests follow the formulas of docs/internals/formats.md."""
    digest = hashlib.blake2b("zoë".encode(), person=b"customer", digest_size=8).hexdigest()
    names_key = bytes.fromhex("4583768e310f4fdfe94c31dfddebbbcfb006180982697dab02c4ad70228422f8")
    keyed = hashlib.blake2b(digest.encode(), key=names_key, person=b"customer", digest_size=8).hexdigest() + "5f9031ac"
    label, rest = Label(customer_of("zoë"), 0x6B000000, 0x6B015180, True), "_d6b000000-6b015180_mem@r0@g0@"

    assert key_of(label) == f"kvl2@n_c{digest}{rest}{HASH.hex()}"
    assert key_of(NO_LABEL) == f"kvl2@n@r0@g0@{HASH.hex()}"
    assert (
        Cipher(KeySpace(namespace="n", store_secrets=(SECRET,)))
        .names([key_of(label)])[0]
        .startswith(f"kvl5@n_c{keyed}{rest}")
    )
    assert f"_c{keyed}{rest}" in key_of(label, format=ENCRYPTED, secrets=(SECRET,))


@given(st.lists(st.tuples(any_label, st.binary(min_size=16, max_size=52), st.integers(0, 255)), max_size=5))
def test_each_key_gives_back_its_label_and_fits_a_file_name(blocks):
    space = KeySpace(namespace="0" * 16, cache_prefix="a_mem@b", tenant=tenant_tag("t"), group=None)
    names = [block_hash + label.suffix + mark(group) for label, block_hash, group in blocks]
    keys = space.object_keys(shard=63, names=names, epoch="1" * 16)
    for (label, block_hash, group), name, key in zip(blocks, names, keys, strict=True):
        parsed = parse_key(key)
        assert (parsed.label, parsed.block_hash, parsed.group) == (label, block_hash, group)
        assert labels.label_of(name) == labels.label_in(key) == labels.label_in(layout.file_name(key)) == label
        assert tag_in(parsed.namespace) == tag_in(key.rsplit("@", 3)[0]) == space.tenant
        assert len(layout.file_name(key)) <= 255


@given(st.text(), st.integers(10**9, 2**31), ages, st.floats(0, 1, exclude_max=True))
def test_all_requests_of_a_period_share_a_deadline_that_is_no_later_than_the_age(salt, now, age_s, share):
    label = periods.dated(Label(customer_of(salt)), now, age_s)
    end = periods.end_of_period(label)
    assert label.begin <= now < end < periods.last_use(label) < label.deadline == label.begin + age_s
    assert periods.dated(label, min(label.begin + share * (end - label.begin), end - 1), age_s) == label
    assert periods.dated(label, end, age_s).begin == end


def test_the_customers_periods_end_all_over_the_day():
    ends = [periods.dated(Label(customer_of(f"customer {n}")), 1_800_000_000, 86_400).deadline for n in range(1000)]
    hours = [end // 3600 for end in ends]
    assert len(set(hours)) >= 22
    assert max(map(hours.count, hours)) < 100


@pytest.mark.parametrize("now", [-5, 0, 2**40])
def test_an_absurd_clock_still_gives_a_key(now):
    label = periods.dated(NO_LABEL, now, 3600)
    assert labels.label_in(key_of(label)) == label


@pytest.mark.parametrize("seed", range(3))
def test_the_patterns_compare_times_as_numbers_do(seed):
    chance = random.Random(seed)
    for _ in range(300):
        now = chance.randrange(1 << 29, 1 << 31) | chance.choice([0, 0xF, 0xFFFF])
        time = now + chance.choice([-1, 0, 1]) * chance.choice([1, chance.randrange(1 << chance.randrange(1, 29))])
        key = key_of(Label("", time, time, chance.random() < 0.5), cache_prefix="_d00000001-00000001@r0")
        assert bool(re.search(patterns.expired(now + 0.5), key)) == (time <= now)
        assert bool(re.search(patterns.begun_after(now), key)) == (time > now)
