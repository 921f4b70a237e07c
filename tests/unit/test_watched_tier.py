"""The wrapper of a tier: its short calls, its counters, its rests, and each way back from an outage."""

import contextlib
import errno
import threading
from functools import partial
from unittest import mock

import pytest

from kvledger.cipher import Cipher
from kvledger.errors import StoreError
from kvledger.keys import ENCRYPTED, KeySpace
from kvledger.mooncake.codes import Code
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.runtime.silence import SLOWEST_BYTES_PER_S
from kvledger.runtime.times import ANSWER_SHARE
from kvledger.secret import Secret
from kvledger.settings.loading import load_settings
from kvledger.tiers.encrypted import TierCipher
from kvledger.tiers.interface import Rows, Stored, Tier
from kvledger.watched_tier import (
    KEYS_PER_QUESTION,
    KEYS_PER_READ,
    LOOKUP_REST,
    SLOWEST_KEY_S,
    WRITE_REST_S,
    WatchedTier,
)
from tests.support.clock import FakeClock
from tests.support.dict_tier import DictTier
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.secret_files import FIRST

SIZE = 4
PLACE = "shelf_dir = /shelf"
CUT_OFF = ConnectionError("cut off")
BROKEN = OSError(errno.EIO, "broken")
REFUSAL = StoreError("setup", None, "the test says so")
UNAVAILABLE = {"shelf unavailable": 1}
WORKS = mock.DEFAULT
"""In a `side_effect`: this call reaches the shelf."""
SHORT_S = 1 / 32
"""A `lookup_timeout_s` for tests in which the call never ends in time."""


class Shelf(Tier):
    """Each object's content is its key."""

    def __init__(self) -> None:
        self.keys = {"a", "b", "c"}

    def has_each(self, keys):
        return [key in self.keys for key in keys]

    def read_each(self, keys, rows):
        for number, key in enumerate(keys):
            rows.row(number)[: len(key)] = key.encode()
        return [len(key) if key in self.keys else FileNotFoundError() for key in keys]

    def write_new(self, objects, *, durable=False):
        new = [one for one in objects if one.key not in self.keys]
        self.keys.update(one.key for one in new)
        return new

    def remove(self, key):
        self.keys.discard(key)


class Watched(WatchedTier):
    """The test moves the clock, makes the tier's `calls` fail, and runs the watch's rounds with `check`."""

    def __init__(self, exits, *, name="shelf", is_disk=True, is_writable=True, labels=("3",), **given):
        self.clock = FakeClock(100.0)
        self.shelf = Shelf()
        self.calls = mock.Mock(wraps=self.shelf)
        self.calls.configure_mock(name=name, setting="shelf_dir", place="/shelf")
        self.calls.configure_mock(is_disk=is_disk, is_writable=is_writable)
        self.faults = Faults("rank 3")
        self.meter = Meter()
        self.meter.on = True
        self.settings = load_settings({"master_server_address": "127.0.0.1:1"} | given, {})
        self.released = threading.Event()
        self.start_thread = mock.Mock()
        parts = {"running_time": self.clock, "Health": partial(Health, clock=self.clock)}
        exits.enter_context(mock.patch.multiple("kvledger.watched_tier", call_in_thread=self.start_thread, **parts))
        exits.callback(self.released.set)
        super().__init__(self.calls, self.settings, self.faults, self.meter, *labels, clock=self.clock)

    def hang(self, *_):
        assert self.released.wait(HANG_S)
        return WORKS

    def take_two_seconds(self, *_, **__):
        self.clock.now += 2
        return WORKS

    def sizes(self, keys) -> list[int | OSError | None]:
        """None stands for a missing object."""
        answers = self.read(list(keys), Rows.new(len(keys), SIZE))
        return [None if isinstance(one, FileNotFoundError) else one for one in answers]

    def finds(self) -> bool:
        """The question runs in this thread, so it is never late."""
        found: list[bool] = []
        with mock.patch.object(self.health, "call", lambda questions, *_: questions()):
            self.search(lambda: found.extend(self.has(["a"])), lambda: None)
        return found == [True]

    def put(self, *keys, durable=False) -> bool:
        self.write([Stored(key, memoryview(key.encode()), len(key)) for key in keys], durable=durable)
        return True

    def fill(self, count: int) -> list[str]:
        keys = [f"{number:0{SIZE}}" for number in range(count)]
        self.shelf.keys.update(keys)
        return keys

    def cut_off(self) -> None:
        self.run_upkeep(mock.Mock(side_effect=CUT_OFF))


@pytest.fixture
def watched():
    with contextlib.ExitStack() as exits:
        yield partial(Watched, exits)


# -- opening and closing -------------------------------------------------------


@pytest.mark.parametrize("warnings", [[], ["nearly full"]])
def test_a_tier_is_opened_until_that_has_worked_once(watched, warnings):
    tier = watched()
    tier.calls.open.side_effect = [BROKEN, warnings]
    (warning,) = tier.start()
    assert PLACE in warning
    assert tier.start() == tier.open() == warnings
    tier.calls.close.assert_not_called()


def test_an_opening_that_outlasts_the_engine_closes_the_tier_again(watched):
    tier = watched(lookup_timeout_s=SHORT_S)
    tier.calls.open.side_effect = tier.hang
    assert "no answer" in tier.start()[0]
    assert "kvledger-tier" in [thread.name for thread in threading.enumerate()]
    tier.close(5.0)
    tier.released.set()
    tier.open()
    assert tier.calls.close.call_args_list == [mock.call(5.0), mock.call(0.0)]


def test_closing_does_not_wait_for_a_tier_that_is_away(watched):
    tier = watched()
    tier.cut_off()
    tier.close(5.0)
    tier.calls.close.assert_called_once_with(0.0)


# -- lookups -------------------------------------------------------------------


def test_a_long_question_is_asked_in_parts_and_answered_in_order(watched):
    tier = watched()
    keys = tier.fill(2 * KEYS_PER_QUESTION + 1)
    tier.shelf.keys -= set(keys[::3])
    assert list(tier.has(keys)) == tier.shelf.has_each(keys)
    assert [len(call.args[0]) for call in tier.calls.has_each.call_args_list] == [KEYS_PER_QUESTION] * 2 + [1]


def test_a_search_advances_only_while_each_period_brings_enough_answers(watched):
    enough = 2 * KEYS_PER_QUESTION
    period_s = enough * SLOWEST_KEY_S
    tier = watched(lookup_timeout_s=period_s / ANSWER_SHARE)
    verdicts, worked = [], mock.Mock()

    def wait(_questions, limit_s, advances):
        assert limit_s == 2 * period_s
        for answers in (enough, enough - 1, enough, 0):
            list(tier.has(["a"] * answers))
            verdicts.append(advances())

    with mock.patch.object(tier.health, "call", wait):
        tier.search(lambda: None, worked)
        tier.search(lambda: None, worked)
    assert verdicts == [True, False, True, False] * 2
    assert worked.call_count == len(verdicts)


@pytest.mark.parametrize(("answers", "words"), [(0, "has not answered"), (2, "has answered for only 2 objects")])
def test_after_a_late_answer_the_lookups_of_a_disk_rest_but_its_reads_go_on(watched, caplog, answers, words):
    tier = watched(lookup_timeout_s=SHORT_S)
    keys = iter(["a"] * answers)
    tier.search(tier.hang, lambda: list(tier.has(list(keys))))
    assert tier.faults.counts() == {"shelf slow": 1}
    assert f"{PLACE} {words} in time" in caplog.text
    assert tier.sizes("a") == [1]
    assert not tier.rests()
    tier.released.set()
    wait_until(lambda: not tier.health.hangs)
    for is_over in (False, True):
        tier.clock.now += LOOKUP_REST * ANSWER_SHARE * SHORT_S / 2
        assert tier.finds() == is_over
    assert tier.finds()
    assert tier.faults.transitions()["shelf lookup breaker closed"] == 1


def test_after_a_late_answer_another_store_is_away(watched, caplog):
    tier = watched(is_disk=False, lookup_timeout_s=SHORT_S)
    tier.search(tier.hang, lambda: None)
    assert tier.sizes("a") == [None]
    assert tier.faults.counts() == UNAVAILABLE
    assert "it has not answered" in caplog.text


@pytest.mark.parametrize(
    ("error", "fault", "next_lookup_hits", "hits_after_the_watch"),
    [
        (BROKEN, "shelf lookup OSError", True, True),
        (RuntimeError(), "shelf lookup OSError", True, True),
        (CUT_OFF, "shelf unavailable", False, True),
        (REFUSAL, "shelf refused", False, False),
    ],
)
def test_the_kind_of_error_decides_when_lookups_hit_again(
    watched, error, fault, next_lookup_hits, hits_after_the_watch
):
    tier = watched()
    tier.calls.has_each.side_effect = [error, WORKS, WORKS]
    assert not tier.finds()
    assert tier.finds() == next_lookup_hits
    tier.check()
    assert tier.finds() == hits_after_the_watch
    assert tier.faults.counts() == {fault: 1}


# -- reads ---------------------------------------------------------------------


def test_each_part_of_a_long_read_fills_its_own_rows(watched):
    tier = watched()
    keys = tier.fill(2 * KEYS_PER_READ + 1)
    rows = Rows.new(len(keys), 2 * SIZE)._replace(size=SIZE)
    assert tier.read(keys, rows) == [SIZE] * len(keys)
    assert [bytes(rows.row(number)[:SIZE]).decode() for number in range(len(keys))] == keys
    assert [len(call.args[0]) for call in tier.calls.read_each.call_args_list] == [KEYS_PER_READ] * 2 + [1]


def test_a_read_of_no_keys_calls_nobody(watched):
    tier = watched()
    assert tier.sizes([]) == tier.calls.mock_calls == []


def test_a_missing_object_does_not_end_a_read(watched):
    tier = watched()
    assert tier.sizes(["gone", *tier.fill(KEYS_PER_READ)]) == [None] + [SIZE] * KEYS_PER_READ
    assert tier.faults.counts() == {}


@pytest.mark.parametrize(
    ("error", "answer", "fault"), [(BROKEN, BROKEN, "read_file EIO"), (CUT_OFF, None, "shelf unavailable")]
)
def test_an_error_in_the_second_part_keeps_the_first_part_and_spares_the_third_call(watched, error, answer, fault):
    tier = watched()
    tier.calls.read_each.side_effect = [WORKS, error]
    assert tier.sizes(tier.fill(2 * KEYS_PER_READ + 1)) == [SIZE] * KEYS_PER_READ + [answer] * (KEYS_PER_READ + 1)
    assert tier.calls.read_each.call_count == 2
    assert tier.faults.counts() == {fault: 1}


def test_each_failed_object_of_a_part_is_counted_by_the_name_of_its_error(watched):
    tier = watched()
    errors = [BROKEN, OSError(errno.EPERM, ""), OSError(Code.TRANSFER_FAIL, ""), TimeoutError()]
    part = errors + [SIZE] * (KEYS_PER_READ - len(errors))
    tier.calls.read_each.side_effect = [part]
    assert tier.sizes(tier.fill(KEYS_PER_READ + 2)) == [*part, BROKEN, BROKEN]
    assert tier.faults.counts() == {
        f"read_file {name}": 1 for name in ("EIO", "EPERM", "TRANSFER_FAIL", "TimeoutError")
    }


@pytest.mark.parametrize(
    ("given", "labels"), [({}, ("3", "read_file")), ({"is_disk": False, "labels": ()}, ("", "get"))]
)
def test_a_read_counts_its_time_its_bytes_and_its_objects(watched, given, labels):
    tier = watched(**given)
    tier.calls.read_each.side_effect = tier.take_two_seconds
    tier.sizes(["gone", *tier.fill(KEYS_PER_READ)])
    assert tier.meter.take({}) == {
        metrics.CALL_TIME.series(*labels): [4],
        metrics.BYTES.series(*labels): KEYS_PER_READ * SIZE,
        metrics.OBJECTS.series(*labels, "OK"): KEYS_PER_READ,
        metrics.OBJECTS.series(*labels, "OBJECT_NOT_FOUND"): 1,
    }


@pytest.mark.parametrize(("is_disk", "fault"), [(True, "read_file call silent"), (False, "shelf unavailable")])
def test_a_read_is_silent_after_the_limit_and_the_time_for_its_bytes(watched, caplog, is_disk, fault):
    tier = watched(is_disk=is_disk)
    faults = []

    def slow_read(*_):
        for seconds in (tier.settings.silence_timeout_s + 1, 1, 1):
            tier.clock.now += seconds
            tier.note_silence()
            faults.append(tier.faults.counts())
        return WORKS

    tier.calls.read_each.side_effect = slow_read
    tier.read(["a", "b"], Rows.new(2, SIZE)._replace(size=SLOWEST_BYTES_PER_S))
    assert faults == [{}, {fault: 1}, {fault: 1}]
    assert "silence_timeout_s" in caplog.text
    assert tier.finds() == is_disk


# -- upkeep --------------------------------------------------------------------


@pytest.mark.parametrize("durable", [False, True])
def test_a_write_counts_only_its_new_objects(watched, durable):
    tier = watched()
    tier.calls.write_new.side_effect = tier.take_two_seconds
    tier.put("new", "a", "newer", durable=durable)
    assert tier.calls.write_new.call_args.kwargs == {"durable": durable}
    assert tier.meter.take({}) == {
        metrics.CALL_TIME.series("3", "write_file"): [2],
        metrics.BYTES.series("3", "write_file"): len("new") + len("newer"),
        metrics.OBJECTS.series("3", "write_file", "OK"): 2,
    }


def test_upkeep_opens_the_tier_first_and_tidies_it_last(watched):
    tier = watched()
    assert tier.run_upkeep(lambda: tier.put("new"))
    assert [name for name, _, _ in tier.calls.mock_calls] == ["open", "write_new", "tidy"]


@pytest.mark.parametrize(
    ("trial", "key", "rests", "has_recovered"),
    [(WORKS, "new", False, True), (WORKS, "a", False, False), (BROKEN, "new", True, False)],
    ids=["a new object", "nothing new", "another failure"],
)
def test_after_a_failed_write_only_upkeep_rests_and_then_tries_again(watched, trial, key, rests, has_recovered):
    tier = watched()
    tier.calls.write_new.side_effect = [BROKEN, trial]
    for _ in range(2):
        assert tier.run_upkeep(lambda: tier.put(key)) is None
        assert tier.finds()
        tier.clock.now += WRITE_REST_S / 2
    assert tier.faults.counts() == {"shelf error": 1}
    tier.run_upkeep(lambda: tier.put(key))
    assert tier.rests() == rests
    assert ("shelf write breaker closed" in tier.faults.transitions()) == has_recovered


def test_rejected_objects_are_removed_and_counted_by_their_blocks(watched):
    tier = watched()
    tier.reject([], 1)
    tier.reject(["a", "b", "c"], 2)
    assert tier.shelf.keys == set()
    assert tier.faults.counts() == {"read_file wrong checksum": 2}


def test_an_object_that_cannot_be_removed_does_not_keep_the_next_one(watched):
    tier = watched()
    tier.calls.remove.side_effect = [WORKS, BROKEN, WORKS]
    tier.remove(["a", "b", "c"])
    assert tier.shelf.keys == {"b"}
    assert tier.faults.counts() == {"remove_file EIO": 1}


# -- a tier that is away -------------------------------------------------------


def test_nobody_calls_a_tier_that_is_away(watched, caplog):
    tier = watched()
    tier.cut_off()
    tier.calls.reset_mock()
    assert tier.rests()
    assert not tier.finds()
    assert tier.sizes("ab") == [None, None]
    tier.remove(["a"])
    assert tier.calls.mock_calls == []
    assert f"{PLACE}: cut off" in caplog.text


def test_the_tier_is_back_only_when_all_owed_objects_are_removed(watched, caplog):
    caplog.set_level("INFO", "kvledger")
    tier = watched()
    tier.calls.remove.side_effect = [WORKS, CUT_OFF, WORKS, CUT_OFF, WORKS, WORKS]
    tier.remove(["gone", "a", "b"])
    tier.remove(["c"])
    tier.check()
    assert (tier.shelf.keys, tier.sizes("bc"), tier.faults.transitions()) == ({"b", "c"}, [None, None], {})
    tier.check()
    assert tier.sizes([*"abc", *tier.fill(1)]) == [None, None, None, SIZE]
    assert tier.faults.transitions() == {"shelf back": 1}
    assert tier.faults.counts() == UNAVAILABLE
    assert f"shelf back: {PLACE}" in caplog.text


@pytest.mark.parametrize(
    ("error", "comes_back"), [(CUT_OFF, True), (BROKEN, True), (RuntimeError(), True), (REFUSAL, False)]
)
def test_the_watch_tries_again_after_each_failure_but_a_refusal(watched, error, comes_back):
    tier = watched()
    tier.cut_off()
    tier.calls.open.side_effect = [error, WORKS]
    tier.check()
    assert not tier.finds()
    tier.check()
    assert tier.finds() == comes_back


def test_the_tier_stays_away_while_a_call_is_silent(watched):
    tier = watched(is_disk=False)
    with tier.silence.call():
        tier.clock.now += tier.settings.silence_timeout_s
        tier.note_silence()
        tier.check()
        assert not tier.finds()
    tier.check()
    assert tier.finds()


def test_the_watch_does_not_call_a_tier_that_works(watched):
    tier = watched()
    tier.check()
    assert tier.calls.mock_calls == []


def test_one_watch_serves_all_outages_until_the_tier_is_closed(watched):
    tier = watched(breaker_open_s=0.001)
    tier.cut_off()
    watch = threading.Thread(target=tier.start_thread.call_args.args[1], daemon=True)
    watch.start()
    try:
        wait_until(lambda: tier.faults.transitions() == {"shelf back": 1})
        tier.cut_off()
        wait_until(lambda: tier.faults.transitions() == {"shelf back": 2})
    finally:
        tier.close(0.0)
        watch.join(HANG_S)
    assert not watch.is_alive()
    assert tier.faults.counts() == {"shelf unavailable": 2}
    tier.start_thread.assert_called_once_with("kvledger-tier-watch", mock.ANY)


# -- the gauges `state` and `breaker_open`, with the causes of docs/guides/monitoring.md --


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize(
    ("name", "is_disk", "cause"), [("disk", True, "disk_unavailable"), ("old store", False, "old_store_unavailable")]
)
def test_a_tier_limits_the_cache_while_it_is_away(watched, name, is_disk, cause, writes):
    tier = watched(name=name, is_disk=is_disk)
    tier.start()
    assert tier.problem(writes=writes) is None
    tier.cut_off()
    assert tier.problem(writes=writes) == ("limited", cause)
    tier.check()
    assert tier.problem(writes=writes) is None


def test_a_disk_that_has_answered_late_is_unavailable_until_a_lookup_works(watched):
    tier = watched(name="disk", lookup_timeout_s=SHORT_S)
    tier.search(tier.hang, lambda: None)
    tier.released.set()
    wait_until(lambda: not tier.health.hangs)
    tier.clock.now += LOOKUP_REST * ANSWER_SHARE * SHORT_S
    assert tier.problem(writes=False) == ("limited", "disk_unavailable")
    assert tier.finds()
    assert tier.problem(writes=False) is None


@pytest.mark.parametrize("call", ["open", "write_new"])
def test_after_a_failure_a_disk_is_unwritable_and_its_breaker_is_open_until_a_write_works(watched, call):
    tier = watched(name="disk")
    getattr(tier.calls, call).side_effect = [BROKEN, WORKS]
    assert tier.breakers() == {"disk write": False}
    tier.run_upkeep(lambda: tier.put("new"))
    tier.clock.now += WRITE_REST_S
    assert (tier.problem(writes=True), tier.breakers()) == (("limited", "disk_unwritable"), {"disk write": True})
    assert tier.problem(writes=False) is None
    tier.run_upkeep(lambda: tier.put("new"))
    assert (tier.problem(writes=True), tier.breakers()) == (None, {"disk write": False})


def test_a_disk_that_did_not_open_at_the_start_is_unwritable_before_any_write(watched):
    tier = watched(name="disk")
    tier.calls.open.side_effect = BROKEN
    tier.start()
    assert tier.problem(writes=True) == ("limited", "disk_unwritable")
    assert tier.problem(writes=False) is None


def test_only_a_process_that_writes_reports_a_read_only_disk(watched):
    tier = watched(name="disk", is_writable=False)
    tier.start()
    assert tier.problem(writes=True) == ("limited", "disk_read_only")
    assert tier.problem(writes=False) is None


def test_an_old_store_takes_no_writes_and_that_is_no_problem(watched):
    tier = watched(name="old store", is_disk=False, is_writable=False)
    tier.start()
    assert (tier.problem(writes=True), tier.breakers()) == (None, {})


def test_with_a_cipher_the_tier_sees_only_encrypted_bytes():
    space, tier, plain = (
        KeySpace(namespace="n", format=ENCRYPTED, secrets=(Secret(FIRST),)),
        DictTier("dict"),
        b"plain KV",
    )
    watched = WatchedTier(tier, load_settings({}, {}), Faults("rank"), Meter(), cipher=TierCipher(Cipher(space)))
    key, rows = space.object_key(shard=0, name=b"h"), Rows(memoryview(bytearray(256)), 256, len(plain))
    watched.write([Stored(key, memoryview(bytearray(plain)), len(plain))], durable=False)
    assert plain not in tier.objects[key]
    assert (watched.read([key], rows), rows.row(0)[: len(plain)]) == ([len(plain)], plain)
