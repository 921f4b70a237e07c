"""A property holds only if it was in danger, a copy is a DMA, forwards run late, and vLLM's bugs are vLLM's."""

import dataclasses
import threading
import time

import pytest

from conformance.refinement.twins.patches import PATCHES
from kvledger_conformance.engine import compat, watch
from kvledger_conformance.properties import Violation
from kvledger_conformance.store.world import World
from kvledger_conformance.suite import driver, machines, runner, shrinking, targets, verdicts
from kvledger_conformance.suite.scenarios import SCENARIOS
from tests.conformance import strangers
from tests.conformance.test_verdicts import broken

pytestmark = pytest.mark.vllm_interface

BY_ID = {scenario.id: scenario for scenario in SCENARIOS}


def judged(target, scenario, **options):
    control = verdicts.control(target)
    assert control.verdict.holds, control.verdict
    return verdicts.judge(control.target, BY_ID[scenario], **options)


def result_of(target, *scenarios):
    return runner.run(target, "dev", chosen=(), shrink=False, scenarios=[BY_ID[one] for one in scenarios])


# -- a copy is a DMA -----------------------------------------------------------


@pytest.mark.parametrize("scenario", ["preempt/slow-save", "save/finished", "async/preempt-slow-save"])
def test_staged_saves_without_pins_break_the_missions_property(scenario):
    assert judged(targets.KVLEDGER, scenario).holds
    with PATCHES["no-pins"]():
        assert broken(judged(targets.KVLEDGER, scenario)) == "blocks-held-during-dma"


def test_a_copy_may_outlive_its_blocks_if_the_connector_waits_for_it_before_they_are_written():
    assert judged(strangers.in_dictionary, "preempt/slow-save").holds
    assert judged(targets.OFFLOADING, "save/finished").holds
    assert broken(judged(strangers.ignores_preemptions, "preempt/slow-save")) == "blocks-held-during-dma"


def test_only_a_target_that_says_so_may_give_up_a_copy():
    assert judged(targets.KVLEDGER, "timeout/longest-call").holds
    patient = dataclasses.replace(targets.KVLEDGER, longest_copy_s=1000.0)
    assert broken(judged(patient, "timeout/longest-call")) == "blocks-held-during-dma"


# -- hazards -------------------------------------------------------------------


def test_a_put_from_host_memory_says_nothing_about_blocks():
    assert "no copy or call that still used a block" in judged(targets.KVLEDGER, "timeout/put").why
    assert judged(targets.find("kvledger-direct"), "timeout/put").holds


def test_load_errors_are_not_checked_unless_a_load_has_failed():
    def keeps_its_objects(setup):
        strangers.in_dictionary.prepare(setup)
        setup.lose = lambda: None
        return {}

    leasing = dataclasses.replace(strangers.in_dictionary, prepare=keeps_its_objects)
    result = result_of(leasing, "load/objects-lost", "async/stopped")
    assert [one["id"] for one in result.scenarios] == ["async/stopped"]
    assert result.verdict("load-errors-complete") == "not checked"
    assert result_of(strangers.in_dictionary, "load/objects-lost").verdict("load-errors-complete") == "holds"


# -- forwards that run late ----------------------------------------------------


def test_a_connector_without_an_event_is_found_with_default_options():
    result = result_of(strangers.of(strangers.ForgetsItsEvent), "async/save-before-forward")
    assert result.broken == {"stored-bytes-right"}
    assert result.hints == [verdicts.NO_EVENT]


def test_a_connector_for_cpus_can_turn_late_forwards_off():
    target = strangers.of(strangers.ForgetsItsEvent, late_forwards=False)
    assert "late_forwards=False" in judged(target, "async/save-before-forward").why


@pytest.mark.parametrize("scenario", ["async/save-before-forward", "async/rank-behind"])
def test_a_thread_that_synchronizes_the_device_waits_for_the_forward(scenario):
    assert judged(strangers.of(strangers.SynchronizesTheDevice), scenario).holds


# -- vLLM's bugs ---------------------------------------------------------------


def test_a_reported_load_that_vllm_goes_on_using_is_not_the_connectors_fault():
    result = result_of(strangers.of(strangers.LoadsInItsStep), "fault/aborted-in-step", "load/objects-lost")
    assert (result.findings, result.verdict("load-errors-complete")) == ([], "holds")
    (bug,) = result.vllm_bugs
    assert bug["found_by"] == "fault/aborted-in-step"
    assert bug["why"].startswith(f"a known bug of vLLM {compat.VLLM_VERSION}, not of the connector")


@pytest.mark.parametrize("scenario", ["fault/aborted-in-step", "load/objects-lost"])
def test_a_load_that_is_reported_late_stays_the_connectors_fault(scenario):
    assert judged(strangers.of(strangers.ReportsAStepLate), scenario).violation is not None


def test_other_wrong_bytes_in_the_block_of_a_reported_load_stay_the_connectors_fault():
    with driver.driving(strangers.of(strangers.LoadsInItsStep), compat.Shape()) as run:
        run.run([*verdicts.CONTROL[:2], {"do": "forget"}, {"do": "lose"}])
        run.do("add", name="b", blocks="abc", tail=2, tokens=8)
        run.do("steps", count=3)
        assert run.engine.heard_of_a_failed_load
        run.engine.ranks[0].cells[0, 0][run.engine.tables()["b"][0]] = 7
        with pytest.raises(Violation) as breach:
            run.do("step")
    assert breach.value.vllm_bug == ""


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # how its threads are ended
def test_a_bug_of_vllm_counts_against_a_connector_that_promises_to_guard_against_it():
    assert "kv_producer" in judged(targets.VLLM, "async/producer-stopped").of_vllm.vllm_bug
    guarding = dataclasses.replace(targets.VLLM, guards_against_vllm=True)
    assert broken(judged(guarding, "async/producer-stopped")) == "load-errors-complete"


def test_neither_a_machine_nor_shrinking_turns_a_bug_of_vllm_into_a_finding(monkeypatch):
    target, scenario = verdicts.control(strangers.of(strangers.LoadsInItsStep)).target, BY_ID["fault/aborted-in-step"]
    actions = [(one["do"], {name: value for name, value in one.items() if name != "do"}) for one in scenario.script]
    monkeypatch.setattr(machines.Machine, "shape", lambda *_: scenario.shape)
    monkeypatch.setattr(machines.Machine, "actions", lambda *_: [*actions, ("read_back", {})])
    search = machines.Search("loads", target)
    assert search.run(0) is None
    (violation,) = search.tally.of_vllm
    with pytest.raises(ValueError, match="does not break"):
        shrinking.shrink(target, scenario.shape, scenario.script, violation.name)


# -- what an engine is like ----------------------------------------------------


def test_the_scheduler_hears_the_handshake_of_each_rank():
    heard = {}

    def prepare(setup):
        setup.patch(strangers.Blocking, "get_handshake_metadata", lambda connector: f"rank {connector.rank}")
        setup.patch(strangers.Blocking, "set_xfer_handshake_metadata_pp_aware", lambda _, ranks: heard.update(ranks))
        return {}

    with targets.running(
        dataclasses.replace(strangers.of(strangers.Blocking), prepare=prepare), compat.Shape(ranks=2), World()
    ):
        assert heard == {(0, 0): "rank 0", (0, 1): "rank 1"}


@pytest.mark.parametrize("scenario", ["load/recall", "preempt/beside-running", "save/chunks", "load/objects-lost"])
def test_a_target_chooses_the_block_size_and_the_length_of_prompts(scenario):
    assert not verdicts.control(strangers.of(strangers.StoresChunks)).verdict.holds
    assert judged(strangers.of(strangers.StoresChunks, block_size=16, prompt_blocks=16), scenario).holds


def test_a_finding_with_such_sizes_replays():
    target = strangers.of(strangers.IgnoresPreemptions, block_size=8, prompt_blocks=2)
    found = judged(target, "preempt/slow-save").violation
    assert (found.shape.block_size, found.shape.letter) == (8, 16)
    assert driver.replay(verdicts.control(target).target, found.shape, found.script).what == found.what


def test_a_size_that_means_nothing_is_refused():
    with pytest.raises(ValueError, match="prompt_blocks is 0; give a whole number"):
        strangers.of(strangers.Blocking, prompt_blocks=0)


def test_an_engine_waits_for_shared_threads_but_not_for_those_that_closed_engines_left(monkeypatch):
    over, read, looked_at = threading.Event(), watch._read, set()

    def start():
        thread = threading.Thread(target=over.wait, daemon=True)
        thread.start()
        return thread

    def poll():
        while not over.is_set():
            time.sleep(0.0001)

    target = strangers.of(strangers.Blocking)
    try:
        with driver.driving(target, compat.Shape()):
            shared = start()
            watch.share_threads()
        with driver.driving(target, compat.Shape()):
            left = start()
            threading.Thread(target=poll, daemon=True).start()  # an engine that waited for it would never settle
        monkeypatch.setattr(watch, "_read", lambda path: looked_at.add(path.split("/")[-2]) or read(path))
        with driver.driving(target, compat.Shape()) as run:
            own = start()
            run.run(verdicts.CONTROL)
    finally:
        over.set()
    assert {str(shared.native_id), str(own.native_id)} <= looked_at
    assert str(left.native_id) not in looked_at
