"""Makes a failed story short.

Each attempt may need new engines, so a minute allows only about a hundred attempts. Hypothesis's shrinker needs far more,
because it does not know which choices make a turn.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from tests.simulated.generated.story import Story, Turn, as_json, defaults


def shrink(story: Story, fails: Callable[[Story], bool], limit_s: float) -> Story:
    deadline = time.monotonic() + limit_s
    tried = {repr(story)}
    before = None
    while story != before:
        before = story
        for simplify in (_without_turn, _with_defaults, _fewer_calls, _shorter):
            for number in reversed(range(len(story))):
                candidates = simplify(story, number)
                while (candidate := next(candidates, None)) and time.monotonic() < deadline:
                    if repr(candidate) in tried or not _is_possible(candidate):
                        continue
                    tried.add(repr(candidate))
                    if fails(candidate):
                        story = candidate
                        candidates = iter(()) if simplify is _without_turn else simplify(story, number)
    return story


def _is_possible(story: Story) -> bool:
    lengths = {None: 0} | {number: turn.prompt + turn.answer for number, turn in enumerate(story)}
    return all(turn.prompt > 0 and turn.answer > 0 and turn.keeps <= lengths[turn.parent] for turn in story)


def _without_turn(story: Story, number: int) -> Iterator[Story]:
    """The children of the turn keep their lengths, and continue the turn's parent instead."""
    gone, rest = story[number], story[:number]
    for turn in story[number + 1 :]:
        if turn.parent == number:
            keeps = min(turn.keeps, gone.keeps)
            rest.append(replace(turn, parent=gone.parent, keeps=keeps, adds=turn.prompt - keeps))
        elif turn.parent is not None and turn.parent > number:
            rest.append(replace(turn, parent=turn.parent - 1))
        else:
            rest.append(turn)
    yield rest


def _with_defaults(story: Story, number: int) -> Iterator[Story]:
    usual = defaults(Turn)
    names = [name for name in as_json(story[number]) if name not in ("parent", "keeps", "adds", "answer")]
    yield _changed(story, number, **{name: usual[name] for name in names if name != "engine"})
    for name in names:
        yield _changed(story, number, **{name: usual[name]})


def _fewer_calls(story: Story, number: int) -> Iterator[Story]:
    calls = story[number].calls
    for position in range(len(calls)):
        yield _changed(story, number, calls=(*calls[:position], *calls[position + 1 :]))


def _shorter(story: Story, number: int) -> Iterator[Story]:
    for name in ("answer", "adds"):
        if (length := getattr(story[number], name)) > 1:
            yield _changed(story, number, **{name: 1})
            yield _changed(story, number, **{name: length // 2})


def _changed(story: Story, number: int, **changes: object) -> Story:
    return [*story[:number], replace(story[number], **changes), *story[number + 1 :]]
