"""Whose files a full disk tier deletes with `fair_disk`."""

import itertools
import os
import time

import pytest

from kvledger.labels import Label, customer_of
from kvledger.tiers.disk import fair
from kvledger.tiers.disk.distance import Distance
from kvledger.tiers.disk.tier import DiskTier, Stored
from kvledger.tiers.disk.usage import OWN_BYTES, PAGE, cost

PROMPT = 20
WHOLE, SAMPLED = 32, 160
"""A tier with room for so many prompts is seen whole, or in samples of a third."""


@pytest.fixture(autouse=True)
def _no_threads(monkeypatch):
    """On a busy host the tier would seem distant, and threads would slow the tests down."""
    monkeypatch.setattr(Distance, "in_flight", lambda *_: 1)


class Site:
    """Writers that take turns on a tier with room for so many prompts. A prompt is its keys."""

    def __init__(self, root, room, writers=1, *, is_fair=True, key="kvl2@ns{label}@r{rank}of2@g0@{block:x}"):
        self.tiers = [DiskTier(root, OWN_BYTES + room * PROMPT * cost(0), is_fair=is_fair) for _ in range(writers)]
        self.tier = self.tiers[0]
        self.tier.open()
        self._turns, self._blocks, self._key = itertools.cycle(self.tiers), itertools.count(), key

    def write(self, salt, prompts=1, *, blocks=PROMPT, size=0):
        label, written = Label(customer_of(salt)).field, []
        for tier in itertools.islice(self._turns, prompts):
            numbers = itertools.islice(self._blocks, blocks)
            written.append([self._key.format(label=label, rank=block % 2, block=block) for block in numbers])
            tier.write_all([Stored(key, memoryview(bytes(size)), size) for key in written[-1]])
            self.use(written[-1])
        return written

    def use(self, prompt):
        self.tier.touch_each(prompt, itertools.count(time.time_ns(), -1))

    def whole(self, prompts):
        return [all(self.tier.has_each(prompt)) for prompt in prompts]

    def share(self, prompts):
        """The share of these prompts that is whole."""
        return sum(self.whole(prompts)) / len(prompts)


@pytest.mark.parametrize(("is_fair", "kept"), [(True, 1), (False, 0)])
@pytest.mark.parametrize(("room", "writers"), [(WHOLE, 1), (SAMPLED, 4)])
def test_a_flood_displaces_other_customers_only_without_the_setting(tmp_path, room, writers, is_fair, kept):
    site = Site(tmp_path, room, writers, is_fair=is_fair)
    quiet = site.write("quiet", room // 4) + site.write("tiny") + site.write(None, 2)
    flood = site.write("flood", 2 * room)
    assert (site.share(quiet), site.share(flood[-room // 3 :]), site.share(flood[:room])) == (kept, 1, 0)


@pytest.mark.parametrize(
    ("key", "flood"),
    [
        ("kvl2@ns{label}@r0@g0@{block:x}", None),
        ("kvl2@a_c0123456789abcdef@b/c@ns{label}_d00000001-ffffffff@r0@g0@{block:x}", "flood"),
        ("kvl4@ns{label}0a1b2c3d@r0@g0@{block:x}", "flood"),
    ],
    ids=["a flood without a salt", "a prefix and a deadline", "a secret"],
)
def test_each_form_of_key_shows_its_customer(tmp_path, key, flood):
    site = Site(tmp_path / "an_odd@directory", WHOLE, key=key)
    quiet = site.write("quiet", 4)
    site.write(flood, 2 * WHOLE)
    assert site.share(quiet) == 1


def test_a_customer_that_most_samples_miss_is_spared(tmp_path, monkeypatch):
    monkeypatch.setattr("kvledger.tiers.disk.limit.SAMPLE_FILES", 64)
    site = Site(tmp_path, WHOLE)
    quiet = site.write("quiet", blocks=3)
    site.write("flood", 3 * WHOLE)
    assert site.share(quiet) == 1


def test_a_customers_size_is_its_bytes(tmp_path):
    site = Site(tmp_path, WHOLE)
    quiet = site.write("many small files", WHOLE // 4)
    site.write("few large files", 100, blocks=1, size=PAGE)
    assert site.share(quiet) == 1


def test_a_customer_that_had_the_whole_tier_keeps_its_newest_prompts(tmp_path):
    site = Site(tmp_path, WHOLE)
    first = site.write("first", WHOLE + 4)
    site.write("flood", 3 * WHOLE)
    whole = site.whole(first)
    assert whole == sorted(whole)
    assert WHOLE / 3 <= sum(whole) <= WHOLE / 2


def test_a_writer_that_was_idle_looks_again_at_who_is_largest(tmp_path):
    """Its last sample showed one customer, whose oldest files were surplus."""
    idle, busy = Site(tmp_path, WHOLE), Site(tmp_path, WHOLE)
    first = idle.write("first", WHOLE + 1)
    for key in itertools.chain(*first[WHOLE // 4 :]):
        busy.tier.remove(key)
    busy.write("flood", WHOLE * 3 // 4)
    before = idle.whole(first)
    idle.write("flood", 4, blocks=PROMPT + 1)
    assert (idle.whole(first), any(before)) == (before, True)


@pytest.mark.parametrize("customers", [1, 3, 8, 10**6], ids=["1", "3", "8", "one for each prompt"])
def test_similar_customers_lose_their_oldest_prompts_first(tmp_path, customers):
    site = Site(tmp_path, SAMPLED, 2)
    prompts = [site.write(str(number % customers))[0] for number in range(2 * SAMPLED)]
    assert (site.share(prompts[: SAMPLED * 3 // 4]), site.share(prompts[-SAMPLED * 2 // 3 :])) == (0, 1)


def test_a_long_conversation_in_use_outlives_short_ones_that_have_ended(tmp_path):
    site = Site(tmp_path, SAMPLED, 2)
    (long,) = site.write("long", blocks=SAMPLED * PROMPT // 8)
    ended = []
    for number in range(2 * SAMPLED):
        ended += [site.write(f"{number} {part}", blocks=2)[0] for part in range(PROMPT // 2)]
        if number % (SAMPLED // 4) == 0:
            site.use(long)
    assert (site.share([long]), site.share(ended[: len(ended) // 3])) == (1, 0)


def test_the_files_of_a_customer_that_has_left_go_in_the_end(tmp_path, monkeypatch):
    monkeypatch.setattr(fair, "MOST_FACTOR", 4)  # the real factor would take 16 times as long
    site = Site(tmp_path, WHOLE)
    left = site.write("left", 2)
    site.write("busy", 2 * WHOLE)
    assert site.share(left) == 1
    site.write("busy", 3 * WHOLE)
    assert not any(site.tier.has_each(left[0] + left[1]))


@pytest.mark.parametrize(("days", "kept"), [(6, 1), (8, 0)])
def test_an_idle_time_ends_the_protection_only_after_a_week(tmp_path, days, kept):
    before = Site(tmp_path, WHOLE)
    quiet = before.write("quiet", 4)
    for entry in before.tier.entries():
        before.tier.touch(entry.key, os.stat(before.tier.path(entry.key)).st_mtime_ns - days * 86_400 * 10**9)
    Site(tmp_path, WHOLE).write("flood", 2 * WHOLE)
    assert before.share(quiet) == kept


@pytest.mark.parametrize("who", ["a rank", "the scheduler"])
def test_a_flood_ages_its_own_superseded_states_and_not_those_of_others(tmp_path, who):
    site = Site(tmp_path, WHOLE)
    superseding = site.tier if who == "a rank" else DiskTier(tmp_path, is_fair=True)
    quiet = site.write("quiet", 3)
    assert superseding.demote(quiet[0]) == PROMPT
    for _ in range(WHOLE + 8):
        site.write("flood")
        superseding.demote([])
    older, state = site.write("flood", 2)
    superseding.demote(state)
    for _ in range(6):
        site.write("flood")
        superseding.demote([])
    assert (site.share(quiet), site.share([older]), any(site.tier.has_each(state))) == (1, 1, False)


def test_a_small_customers_superseded_state_goes_before_its_other_files(tmp_path, monkeypatch):
    monkeypatch.setattr(fair, "MOST_FACTOR", 16)  # the real factor would take 4 times as long
    site = Site(tmp_path, WHOLE)
    older, state = site.write("quiet", 2)
    site.tier.demote(state)
    site.write("flood", 3 * WHOLE)
    assert (site.share([older]), any(site.tier.has_each(state))) == (1, False)


def test_a_large_customer_whose_files_are_all_in_use_does_not_hurry_the_superseded_states_of_others(tmp_path):
    """The tier holds 32 prompts, so the state's turn comes after about three."""
    site = Site(tmp_path, WHOLE)
    (hot,) = site.write("hot", blocks=WHOLE * PROMPT * 2 // 11)
    for salt in range(2 * WHOLE):
        site.use(hot)
        site.write(str(salt))
    (state,) = site.write("last", blocks=1)
    site.tier.demote(state)
    stays = []
    for salt in range(8):
        site.use(hot)
        site.write(f"later {salt}")
        stays += site.whole([state])
    assert (stays[:2], stays[-1]) == ([True, True], False)


def test_the_age_at_eviction_is_that_of_the_youngest_evicted_files(tmp_path, monkeypatch):
    """The quiet customer's files are a day old, and the gauge must not jump when they go."""
    monkeypatch.setattr(fair, "MOST_FACTOR", 3)
    site = Site(tmp_path, WHOLE)
    quiet = site.write("quiet", 4)
    for key in itertools.chain(*quiet):
        site.tier.touch(key, time.time_ns() - 86_400 * 10**9)
    ages_s = []
    for _ in range(4 * WHOLE):
        site.write("flood")
        ages_s.append(site.tier.figures().evicted_after_s)
    assert site.share(quiet) == 0
    assert 0 < max(ages_s) < 43_200
