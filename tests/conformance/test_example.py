"""The example connector keeps every property, and the suite finds each slip that an author could copy into it."""

import dataclasses
import sys
import types
from pathlib import Path

import pytest

from kvledger_conformance.connectors import files
from kvledger_conformance.engine import compat
from kvledger_conformance.suite import driver, machines, verdicts
from kvledger_conformance.suite.scenarios import SCENARIOS

pytestmark = pytest.mark.vllm_interface

BY_ID = {scenario.id: scenario for scenario in SCENARIOS}
SOURCE = Path(files.__file__).read_text()
SLIPS = {
    "no pins": (
        {"self._pool.touch(pinned)": "pass", "self._pool.free_blocks(reversed(pinned))": "pass"},
        "preempt/slow-save",
        "blocks-held-during-dma",
    ),
    "the first rank unpins": (
        {"(pinned, set(self._ranks))": "(pinned, {0})", "else None\n": "and not self._rank else None\n"},
        "save/finished-slow-rank",
        "blocks-held-during-dma",
    ),
    "no steps for reports": ({"return bool(self._pins)": "return False"}, "save/finished", "goes-idle"),
    "no event": ({"forward.synchronize()": "pass"}, "async/save-before-forward", "stored-bytes-right"),
    "a put under its pins": (
        {"self._writer.submit(self._write, key, data)": "self._write(key, data)"},
        "fault/silent-store",
        "bounded-pins",
    ),
    "no load errors": ({"return missing": "return set()"}, "fault/get-raises", "load-errors-complete"),
    "a failed load is offered again": (
        {"progress.loaded_at = request.num_preemptions": "pass"},
        "fault/get-always",
        "bounded-retries",
    ),
    "a failed lookup raises": ({"except OSError:": "except KeyError:"}, "fault/lookup-fails", "engine-alive"),
    "the same keys after a reset": (
        {"{self._generation}-": ""},
        "reset/new-weights",
        "nothing-stale-after-reset",
    ),
}
"""For each slip: what it replaces in the source, a scenario, and the property that breaks there."""


def controlled(target):
    control = verdicts.control(target)
    assert control.verdict.holds, control.verdict
    return control.target


def faults(depth, scenarios):
    """The scenarios that break a property or end in an error, and the number of those that hold."""
    target = controlled(files.files)
    judged = {one.id: verdicts.judge(target, one, depth=depth) for one in scenarios}
    wrong = {name: str(one) for name, one in judged.items() if one.violation or one.of_vllm or one.is_error}
    return wrong, sum(one.holds for one in judged.values())


@pytest.mark.parametrize("depth", [1, pytest.param(2, marks=pytest.mark.deep)])
def test_no_scenario_breaks_the_example(depth):
    wrong, holding = faults(depth, SCENARIOS)
    assert wrong == {}
    assert holding >= 120


@pytest.mark.parametrize("name", ["stores", "loads", "faults", "resets", "everything", "hits"])
def test_no_machine_breaks_the_example(name):
    search = machines.Search(name, controlled(files.files))
    violation = search.first(6)
    assert violation is None, violation.story
    assert search.tally.runs == 6


@pytest.mark.parametrize("slip", SLIPS)
def test_a_slip_is_found(slip, monkeypatch):
    changes, scenario, broken = SLIPS[slip]
    if broken == "bounded-retries" and compat.RELEASE >= (0, 36):
        pytest.skip("from 0.36 on, vLLM itself takes no hit after a failed load")
    source, module = SOURCE, types.ModuleType("slipped_files")
    for right, wrong in changes.items():
        assert source.count(right) == 1
        source = source.replace(right, wrong)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(compile(source, files.__file__, "exec"), vars(module))
    control = verdicts.control(module.files)
    verdict = verdicts.judge(control.target, BY_ID[scenario]) if control.verdict.holds else control.verdict
    assert getattr(verdict.violation, "name", verdict) == broken


@pytest.mark.parametrize("depth", [1, 2])
def test_a_busy_engine_stores_every_prompt(depth):
    prompts = ("abcde", "fghij", "klmno")
    with driver.driving(controlled(files.files), compat.Shape(ranks=2, num_blocks=9, depth=depth)) as run:
        run.do("hold", rank=1, operation="put", call=True)
        for prompt in prompts:
            run.do("add", name=prompt, blocks=prompt, tail=1, tokens=4)
        run.do("silent")
        run.do("finish")
        for prompt in prompts:
            run.do("recall", blocks=prompt)


def test_a_store_that_hangs_gets_a_bounded_backlog_and_a_later_request_stores_the_rest():
    def small(setup):
        block_bytes = len(setup.shape.layers) * setup.shape.block_size * 8
        return files.files.prepare(setup) | {"backlog_bytes": 2 * block_bytes}

    with driver.driving(dataclasses.replace(controlled(files.files), prepare=small), compat.Shape()) as run:
        run.do("hold", rank=0, operation="put", call=True)
        run.do("add", name="a", blocks="abcd", tail=1, tokens=2)
        run.do("silent")
        run.do("finish")
        assert sum(transfer.operation == "put" for transfer in run.world.transfers) == 2
        run.do("add", name="b", blocks="abcd", tail=1, tokens=2)
        run.do("finish")
        run.do("recall", blocks="abcd")


@pytest.mark.parametrize("content", [b"", b"odd", b"too short..."])
def test_a_file_of_another_size_is_computed_again_and_replaced(content):
    with driver.driving(controlled(files.files), compat.Shape()) as run:
        run.run(verdicts.CONTROL[:2])
        for file in run.engine.connector._store.folder.iterdir():
            file.write_bytes(content)
        run.run([{"do": "forget"}, verdicts.CONTROL[0] | {"name": "b"}, *verdicts.CONTROL[1:]])
        assert run.engine.heard_of_a_failed_load


def test_a_forward_that_raises_stores_nothing():
    with driver.driving(controlled(files.files), compat.Shape()) as run:
        run.run(BY_ID["shutdown/forward-raises"].script)
        assert not list(run.engine.connector._store.folder.iterdir())
