"""What an engine records, as `kvledger plan` reads it. A block has four tokens."""

import contextlib
import hashlib
import secrets
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from harness.faults import Gate
from kvledger.analysis.sizing.reading import texts
from kvledger.scheduler.request_log import requests
from kvledger.scheduler.request_log.format import Facts, Line
from kvledger.scheduler.request_log.prefills import Prefills
from kvledger.scheduler.request_log.requests import RequestLog
from kvledger.scheduler.request_state import RequestState
from tests.support import plans
from tests.support.clock import FakeClock
from tests.support.contexts import make_context
from tests.support.limits import HANG_S

HASHES = [hashlib.sha256(bytes([number])).digest() for number in range(256)]


class Recorder:
    """The thread writes only at the close. Before that, the test calls `write`."""

    def __init__(self, directory, plan, decoded, writes_back):
        context, key = make_context(plan=plan), secrets.token_bytes()
        context.writes_back = writes_back
        self.known = lambda: Facts(writes_back=True)
        self.directory, self.faults = directory, context.faults
        self.measure = mock.Mock(return_value=None)
        turns = SimpleNamespace(decoded=decoded, of=lambda state, _: state.request.num_prompt_tokens or None)
        prefills = Prefills(plan, context.adapters, lambda _: 0)
        self.record = RequestLog(directory, context, turns, self, prefills, lambda: key)
        self.write = self.record._write

    def add(self, prompt, computed=None, hashes=HASHES, epoch=""):
        computed = prompt if computed is None else computed
        counts = {"num_prompt_tokens": prompt, "num_computed_tokens": computed, "num_output_tokens": 3}
        request = SimpleNamespace(
            arrival_time=1.5, num_tokens=max(prompt, computed) + 1, kv_transfer_params=None, **counts
        )
        self.record.add(request, hashes, epoch, RequestState(request))

    def end(self):
        self.record.close()
        self.record._thread.join(HANG_S)
        assert not self.record._thread.is_alive()

    def lines(self):
        self.end()
        paths = sorted(self.directory.glob("*"))
        return [text.parse(Line) for path in paths for text in texts(path, pytest.fail, lambda _: None)]


@pytest.fixture
def recorder(tmp_path, monkeypatch):
    monkeypatch.setattr(requests, "WRITE_EVERY_S", 2 * HANG_S)
    with contextlib.ExitStack() as exits:

        def make(plan=None, *, decoded=False, writes_back=False):
            made = Recorder(tmp_path / "records", plan or plans.make_plan(), decoded, writes_back)
            exits.callback(made.end)
            return made

        yield make


@pytest.mark.parametrize("decoded", [False, True])
def test_the_reader_gets_each_request_that_has_ended_before_the_close(recorder, decoded):
    made = recorder(decoded=decoded)
    for prompt, computed in ((3, 3), (8, 8), (9, 17)):
        made.add(prompt, computed)
    short, whole, answered = lines = made.lines()
    assert [(line.timestamp, line.input_length, line.output_length) for line in lines] == [
        (1500, n, 3) for n in (3, 8, 9)
    ]
    assert (short.hash_ids, answered.hash_ids, whole.answer_ids) == ([], whole.hash_ids, [])
    ids = {*answered.hash_ids, *answered.answer_ids}
    assert (len(ids), max(ids) < 2**53, len({line.engine for line in lines} - {""})) == (4 if decoded else 2, True, 1)


def test_a_request_that_shares_no_blocks_has_ids_of_its_own(recorder):
    made = recorder()
    made.add(8, hashes=None)
    made.add(8, hashes=None)
    assert len({one for line in made.lines() for one in line.hash_ids}) == 4


def test_a_request_that_has_ended_within_its_prompt_is_left_out(recorder):
    (made := recorder()).add(8, computed=7)
    assert (made.lines(), made.faults.counts()) == ([], {})


def test_a_write_may_have_only_prompts_without_a_block(recorder):
    (made := recorder()).add(3)
    assert len(made.lines()) == 1


def test_requests_of_two_epochs_share_no_id(recorder):
    made = recorder()
    for epoch in ("", "new", ""):
        made.add(4, epoch=epoch)
    first, second, third = (line.hash_ids for line in made.lines())
    assert first == third != second


@pytest.mark.parametrize(("block", "most_blocks", "tokens"), [(4, 8191, 4), (4, 8192, 512), (48, 8192, 528)])
def test_a_long_context_has_an_id_for_the_last_hash_of_about_512_tokens(recorder, block, most_blocks, tokens):
    made = recorder(replace(plans.make_plan(plans.full(block_size=block)), max_blocks_per_request=most_blocks))
    last = tokens // block - 1
    for hashes in (HASHES, [HASHES[last]] * (last + 1), [*HASHES[:last], bytes(32)]):
        made.add(tokens, hashes=hashes)
    first, same, other = made.lines()
    assert (first.block_tokens, first.hash_ids == same.hash_ids != other.hash_ids) == (tokens, True)


def test_only_so_many_requests_wait_for_the_disk(recorder, monkeypatch):
    monkeypatch.setattr(requests, "MOST_WAITING", 2)
    made = recorder()
    for prompt in (1, 2, 3):
        made.add(prompt)
    assert ([line.input_length for line in made.lines()], made.faults.counts()) == ([1, 2], {"record behind": 1})


@pytest.mark.parametrize("failure", ["record not written", "bug in the record of requests"])
def test_a_failure_is_counted(recorder, failure):
    made = recorder()
    if failure == "record not written":
        made.directory.touch()
    else:
        made.measure.side_effect = KeyError
    made.add(4)
    made.add(8)
    assert (made.lines(), made.faults.counts()) == ([], {failure: 2 if failure == "record not written" else 1})


def test_the_thread_writes_regularly_and_a_close_waits_briefly_for_its_last_write(recorder):
    (made := recorder()).end()
    made.record._closed = closed = mock.Mock(**{"wait.side_effect": [False, True]})
    made.record._run()
    with mock.patch.object(made.record, "_thread") as thread:
        made.record.close()
    assert closed.wait.call_args_list == [mock.call(requests.WRITE_EVERY_S)] * 2
    thread.join.assert_called_once_with(requests.CLOSE_WAIT_S)


def test_a_close_does_not_wait_for_a_tier_that_hangs(recorder, monkeypatch):
    monkeypatch.setattr(requests, "CLOSE_WAIT_S", 0.01)
    made, gate = recorder(), Gate(timeout_s=HANG_S)
    made.measure.side_effect = lambda *_: gate.pass_through()
    made.add(4)
    made.record.close()
    assert (made.record._thread.is_alive(), made.record._thread.daemon) == (True, True)
    gate.open()
    assert len(made.lines()) == 1


def test_facts_are_measured_once_a_minute_but_each_file_begins_with_them(recorder, monkeypatch):
    made, facts, later = recorder(), Facts(token_bytes=5), Facts(token_bytes=6)
    made.measure.side_effect = [None, None, facts, later]
    for prompt, now in enumerate([100, 100, 101, 102, 159, 160], 1):
        monkeypatch.setattr(requests, "real_time", FakeClock(now))
        monkeypatch.setattr("kvledger.scheduler.request_log.files.FILE_BYTES", 1 if prompt == 4 else 9999)
        made.add(prompt)
        made.write()
    assert [line.facts for line in made.lines()] == [None, facts, None, None, facts, later]


def test_write_back_is_recorded_at_once_and_the_sizes_when_an_old_request_is_stored(recorder):
    """The store has a prompt only from 50 to 60 requests later."""
    made, measured = recorder(writes_back=True), Facts(token_bytes=5, writes_back=True)
    for latest in range(1, 100):
        made.measure.side_effect = lambda prompt, _, latest=latest: measured if 50 <= latest - prompt <= 60 else None
        made.add(latest)
        made.write()
    first, *later = (line.facts for line in made.lines())
    assert (first, set(later)) == (Facts(writes_back=True), {None, measured})


def test_a_burst_pushes_out_only_half_of_the_examples(recorder):
    made = recorder()
    for prompts in ([0, 1, 2, 3], range(10, 30), range(30, 50)):
        made.measure.reset_mock()
        for prompt in prompts:
            made.add(prompt)
        made.write()
    assert [call.args[0] for call in made.measure.call_args_list] == [10, 11, 12, 13, 30, 31, 32, 33]


def test_hashes_of_two_lengths_keep_their_ids_in_one_write(recorder):
    """xxhash gives 16 bytes, and the name of a request with an adapter has 32."""
    made = recorder()
    for hashes in (HASHES, [one[:16] for one in HASHES[9:]], HASHES):
        made.add(4, hashes=hashes)
    first, short, last = made.lines()
    assert first.hash_ids == last.hash_ids != short.hash_ids
