"""Builds one set-up, and plays stories on it. The server of `tests.simulated.published` calls `search` in a process of its own."""

import contextlib
import gc
import itertools
import multiprocessing
import os
import tempfile
import time
import traceback
from collections import Counter
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from vllm.config import KVEventsConfig

from tests.simulated.generated import draws, lines
from tests.simulated.generated.fleet import Fleet, connector_config
from tests.simulated.generated.shrink import shrink
from tests.simulated.generated.story import SECRET_FILES, Finding, Setup, Story, Turn, as_json, kind_of
from tests.simulated.published.catalog import Deployment
from tests.simulated.published.engine import REQUEST_LIMIT_S, Engine
from tests.simulated.published.model import Model, build_model
from tests.support.secret_files import write_secrets

STORIES_BY_RANKS = {1: 8, 2: 8, 4: 5, 8: 3}
"""The time of a story grows with its ranks."""
STORY_LIMIT_S = 2 * REQUEST_LIMIT_S
CACHE_BYTES = 2 << 30
"""No story fills a rank's cache of this size."""
LONGEST_PROMPT = 30_000

# Hypothesis's first example searches all imported modules, which takes a second. The server's forks inherit the result.
draws.example(draws.setups(), "first")
lines.measure()


class Player:
    """Keeps the fleet in a fork, so that broken engines can be replaced without building the model again."""

    def __init__(self, model: Model, setup: Setup, folder: Path) -> None:
        self.seen: Counter[str] = Counter()
        self._arguments = model, setup, folder
        self._seeds = itertools.count()
        self._process = None

    def play(self, story: Story) -> Finding | None:
        if self._process is None:
            self._pipe, other_end = multiprocessing.Pipe()
            self._process = multiprocessing.get_context("fork").Process(target=self._serve, args=[other_end])
            self._process.start()
            other_end.close()
        self._pipe.send((story, next(self._seeds)))
        result, is_usable = Finding("no end", f"the engines' process has ended, or hangs for {STORY_LIMIT_S} s"), False
        with contextlib.suppress(EOFError):
            if self._pipe.poll(STORY_LIMIT_S):
                result, is_usable = self._pipe.recv()
        if not is_usable:
            self.close()
        if isinstance(result, Finding):
            return result
        self.seen += result
        return None

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.join()
            self._process = None

    def _serve(self, pipe: Connection) -> None:
        gc.freeze()
        gc.enable()
        fleet = None
        while True:
            story, seed = pipe.recv()
            try:
                fleet = fleet or Fleet(*self._arguments)
                seen = fleet.play(story, seed)
                pipe.send((seen, not fleet.is_spent))
            except Finding as finding:
                finding.turns = fleet.begun_turns
                pipe.send((finding, finding.rule == "short hit" and not fleet.is_spent))
            except Exception as error:  # noqa: BLE001 - it would have ended a real engine
                pipe.send((Finding(type(error).__name__, traceback.format_exc(limit=-6)), False))


def search(
    deployment: Deployment,
    setup: dict[str, Any],
    *,
    story: list[dict[str, Any]] | None = None,
    seed: str = "",
    limit_s: float = 0,
    shrink_s: float = 0,
    twin: str | None = None,
) -> dict[str, Any]:
    """Plays `story`, or else drawn stories up to the first finding. After `limit_s` it begins no further story."""
    began, chosen = time.monotonic(), Setup.parse(setup)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if twin:
            from tests.formal.twins.put_back import TWINS
            from tests.simulated.generated.wrong_labels import WRONG_LABELS

            twins = TWINS | WRONG_LABELS
            if twin not in twins:
                raise ValueError(f"--twin {twin} is unknown; use one of {', '.join(twins)}")
            stack.enter_context(twins[twin]())
        try:
            model = _build(deployment, chosen, folder)
        except (ValueError, NotImplementedError, AssertionError) as error:
            if type(error).__module__.startswith("kvledger"):
                raise
            traceback.print_exc()
            lines.take_executed()  # a refused set-up tests nothing
            return {"refusal": " ".join(f"{type(error).__name__}: {error}".split()), "finding": None, "counts": {}}
        if story is None:
            strategy = draws.stories(chosen, _sizes(model))
            stories = (draws.example(strategy, f"{seed} {number}") for number in range(STORIES_BY_RANKS[model.ranks]))
        else:
            stories = [[Turn(**turn) for turn in story]]
        player = stack.enter_context(contextlib.closing(Player(model, chosen, folder)))
        drawn: Counter[str] = Counter()
        for one in stories:
            drawn += _features(one)
            finding = player.play(one)
            if finding or time.monotonic() > began + limit_s:
                break
        report = {"refusal": None, "finding": None, "counts": drawn + player.seen, "lines": lines.take_executed()}
        if finding:
            report["finding"] = _shrunk(player, one, finding, shrink_s) | {"blocks": model.block_tokens}
        return report


def _build(deployment: Deployment, setup: Setup, folder: Path) -> Model:
    for name, materials in SECRET_FILES.items():
        write_secrets(folder / name, *materials)
    os.environ.update(setup.variables)
    flags = dict(setup.flags)
    if flags.pop("enable_kv_cache_events", False):  # the default publisher would open a port
        flags["kv_events_config"] = KVEventsConfig(enable_kv_cache_events=True, publisher="null")
    model = build_model(
        deployment,
        folder,
        few_layers=True,
        heads_divisor=draws.MOST_RANKS // deployment.ranks,
        kv_cache_memory_bytes=CACHE_BYTES,
        kv_transfer_config=connector_config(setup, folder, 0),
        **flags,
    )
    Engine(model.with_connector(None))  # only vLLM's scheduler refuses some flags
    return model


def _sizes(model: Model) -> draws.Sizes:
    window = max(group.sliding_window_reach for group in model.scheduler_cache.kv_cache_groups)
    window = max(window, model.config.model_config.attention_chunk_size or 0)
    replayed = max(group.prefix_replay_tokens for group in model.scheduler_cache.kv_cache_groups)
    longest = min(LONGEST_PROMPT, 6 * model.common_block_tokens + 3 * window + 4 * replayed + 200)
    units = sorted({model.hash_tokens, model.common_block_tokens, *model.block_tokens.values()})
    groups = len(model.scheduler_cache.kv_cache_groups)
    return draws.Sizes([*units, model.common_block_tokens], longest, model.config.num_speculative_tokens, groups)


def _features(story: Story) -> Counter[str]:
    counts = Counter({"total: stories": 1, "total: turns": len(story)})
    for turn in story:
        counts.update([f"turns: {kind_of(turn, story)}", f"starts: {turn.starts}"])
        counts.update(f"request options: {name}" for name in turn.options)
        counts[f"answers: under {10 ** len(str(turn.answer))} tokens"] += 1
        counts["answers: with a stop token"] += turn.stop_token
        counts["requests: in a crowded cache"] += turn.crowded
        counts["requests: with an adapter"] += turn.adapter > 0
        counts["requests: with a salt"] += turn.salt > 0
        counts[f"grammars: {turn.grammar}"] += turn.grammar is not None
        counts[f"emptied: {turn.empties}"] += turn.empties is not None
    return counts


def _shrunk(player: Player, story: Story, finding: Finding, limit_s: float) -> dict[str, Any]:
    def fails(candidate: Story) -> bool:
        nonlocal finding
        found = player.play(candidate)
        if found is None or found.rule != finding.rule:
            return False
        finding = found
        return True

    short = as_json(shrink(story[: finding.turns], fails, limit_s))
    return {"rule": finding.rule, "details": finding.details, "story": short}
