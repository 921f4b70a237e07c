"""Counterexamples as timelines: the bug of vLLM #52360 in plain words, and every kept counterexample can be drawn."""

import pytest

from conformance.model import main, timeline
from conformance.refinement import counterexamples
from kvledger.cli.timeline import Held, Timeline, from_json, read

KEPT = counterexamples.load()


def drawn(name: str) -> Timeline:
    example = KEPT[name]
    return from_json(timeline.draw(example.steps, example.breaks, name, ""))


def test_the_bug_of_52360_is_told_to_people_who_have_never_seen_tla():
    line = drawn("no-pins-poison")
    words = [step.said for step in line.steps]
    assert "Request A is preempted and loses block 1. The copy for A has yet to read it." in words
    assert words[-2] == "The copy for A reads block 1, which now holds the bytes of B."
    assert words[-1].startswith("The store keeps the bytes of B under the key of A.")
    assert [step.kind for step in line.steps] == ["", "preempted", "", "", "broken"]
    unsafe = next(span for span in line.spans if span[0].what == "unsafe")
    assert unsafe == (Held("unsafe", "block 1", "A", "job 1"), 1, 4), "from the preemption until the copy is over"


@pytest.mark.parametrize("name", KEPT)
def test_every_counterexample_ends_with_the_rule_that_it_breaks(name):
    line = drawn(name)
    assert list(line.broken) == [len(line.steps) - 1]
    assert f"{KEPT[name].breaks} is broken." in line.steps[-1].said


def test_the_good_model_holds_what_it_copies():
    """The negative control of `unsafe`: the same steps up to the preemption, with the pin that the mutant leaves out."""
    example = KEPT["no-pins-poison"]
    steps = []
    for action, state in example.steps[:8]:
        (entry,) = state["ledger"]
        steps.append(
            (
                action,
                {**state, "ledger": ({**entry, "held": frozenset({1}) if entry["state"] == "live" else frozenset()},)},
            )
        )
    line = from_json(timeline.draw(steps, example.breaks, "", ""))
    assert "unsafe" not in {held.what for held in [*line._since, *(span[0] for span in line.spans)]}


@pytest.mark.long
def test_the_runner_writes_one_that_the_command_reads(tmp_path, capsys):
    file = tmp_path / "no-pins.json"
    assert main.main(["no-pins", "--timeline", str(file)]) == 0
    assert "PinnedNotFreed is broken" in read(file).steps[-1].said
    assert main.main(["UtilTest", "--timeline", str(tmp_path / "none.json")]) == 0
    assert "has no counterexample with blocks" in capsys.readouterr().out
    assert not (tmp_path / "none.json").exists()
    with pytest.raises(SystemExit):
        main.read(["--timeline", str(file)])
