"""Generated histories of vLLM's calls on two engines with one store: reset, pause, sleep, reload, update and adapters.

The test keeps its own account of what each engine computes with, and of what each stored object was computed with.
"""

import itertools
import logging
import random
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
from vllm.lora.request import LoRARequest

from kvledger.observe import metrics
from kvledger.observe.meter import merge
from tests.support.calls import with_calls
from tests.support.live import PROMPT, LiveEngine
from tests.unit.identity.engines import make_adapter

ALONE_LINE = "this engine now shares with nobody"
START = "the files of the start"
Maker = tuple[str, Path | None]
"""The weights, and the adapter that the ranks used."""


@pytest.fixture(autouse=True)
def same_seed(monkeypatch):
    """The suite sets this variable while it builds the first engine."""
    monkeypatch.setenv("PYTHONHASHSEED", "0")


class Host:
    """An engine, and the truth about it. `made_by` is the truth about the store, by key."""

    def __init__(self, engine: LiveEngine, made_by: dict[str, set[Maker]]) -> None:
        self.engine, self.core = with_calls(engine), engine.core
        self.weights, self.adapter = START, None
        self.figures: dict[str, Any] = {}
        self._cached: dict[Path | None, set[Maker]] = defaultdict(set)  # by the path in the block hashes
        self._made_by = made_by
        self._ids = map(str, itertools.count())
        self._read: list[str] = []
        client, stats = engine.clients["rank0"], engine.connector.get_kv_connector_stats
        get = client.get
        client.get = lambda keys, *rest: self._read.extend(keys) or get(keys, *rest)

        def hear_stats() -> Any:
            if news := stats():
                merge(self.figures, news.data)
            return news

        engine.connector.get_kv_connector_stats = hear_stats

    def serve(self, prompt: list[int], path: Path | None = None) -> int:
        """Every prompt of a path begins with the same block, so new objects rest on all that vLLM has cached for it."""
        self.adapter = self.adapter or path  # ranks find an adapter by its number, and all have number 1
        maker = self.weights, path and self.adapter
        self._cached[path].add(maker)
        self._read.clear()
        hit = self.engine.serve_with(next(self._ids), prompt, adapter=path)
        assert [key for key in self._read if self._made_by[key] != {maker}] == []
        assert bool(self._read) == bool(hit)
        for key in self.engine.stored_keys():
            self._made_by.setdefault(key, set(self._cached[path]))
        return hit

    def labels(self) -> list[str]:
        return [name for name, value in self.figures.items() if name.startswith(metrics.INFO.series("")) and value]

    def write(self, call: str, weights: str) -> None:
        self.core.collective_rpc(call)
        self.weights = weights
        if call in ("reload_weights", "finish_weight_update"):
            self.adapter = None

    def reset(self, *, connector: bool = True) -> None:
        assert self.core.reset_prefix_cache(reset_connector=connector)
        self._cached.clear()

    def refused_reset(self) -> None:
        held = self.engine.pool.get_new_blocks(1)
        assert not self.core.reset_prefix_cache(reset_connector=True)
        self.engine.pool.free_blocks(held)
        if not any(block.block_hash for block in self.engine.pool.blocks):  # kvledger has evicted what vLLM kept
            self._cached.clear()

    def pause(self) -> None:
        self.core.pause_scheduler()
        self.core.resume_scheduler()
        self._cached.clear()

    def sleep(self, level: int) -> None:
        self.core.sleep(level)
        self.core.wake_up()
        self._cached.clear()
        if level == 2:
            self.weights = f"whatever lies in memory {id(self)} {next(self._ids)}"

    def reload_other_files(self, weights: str) -> None:
        self.core.collective_rpc("update_config", args=({"model_config": {"model": weights}},))
        self.write("reload_weights", weights)

    def update(self, weights: str) -> None:
        """As the manual says."""
        self.pause()
        self.write("finish_weight_update", weights)
        self.tell_version()

    def tell_version(self) -> None:
        self.core.set_weight_version(self.weights)

    def add_adapter(self, path: Path, *, in_place: bool) -> None:
        self.core.add_lora(LoRARequest("style", 1, str(path), load_inplace=in_place))
        self.adapter = path if in_place else self.adapter or path

    def remove_adapter(self) -> None:
        self.core.remove_lora(1)
        self.adapter = None


def act(host: Host, chance: random.Random, paths: list[Path], *, fixed: bool) -> None:
    """One call, or one request."""
    weights, path = chance.choice(["v1", "v2"]), chance.choice(paths)
    prompt = PROMPT[: chance.choice([9, 13, 17])]
    harmless = [
        lambda: host.serve(prompt),
        lambda: host.serve(prompt, path),
        lambda: host.reset(connector=False),
        lambda: host.add_adapter(path, in_place=chance.random() < 0.5),
        host.remove_adapter,
    ]
    resets = [host.reset, host.refused_reset, host.pause, lambda: host.sleep(1)]
    writes = [
        lambda: host.sleep(2),
        lambda: host.write("reload_weights", weights),  # the files have changed
        lambda: host.reload_other_files(weights),
        lambda: host.write("update_weights", weights),
        lambda: host.write("of_a_worker_extension", host.weights if fixed else weights),
        host.tell_version,
    ]
    chance.choice(chance.choices([harmless, resets, writes], [5, 2, 2])[0])()


def compare(one: Host, other: Host, number: int) -> bool:
    """Whether the engines share a new prompt in both directions. Their metrics must say the same."""
    hits = []
    for direction, (first, second) in enumerate(itertools.permutations((one, other))):
        prompt = [*PROMPT[:4], *[1000 + 2 * number + direction] * 5]
        first.serve(prompt)
        hits.append(second.serve(prompt))
    assert len(one.labels()) == len(other.labels()) == 1
    muted = any(host.figures[metrics.MUTED.series()] for host in (one, other))  # such an engine only loads
    assert all(hits) == (one.labels() == other.labels() and not muted)
    assert not (all(hits) and one.figures[metrics.ISOLATED.series()])
    return all(hits)


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(4, 60))])
def test_no_engine_loads_kv_of_other_weights_and_metrics_say_who_shares(engines, tmp_path, seed):
    chance, fixed, run = random.Random(seed), seed % 2 == 1, "run" if seed % 8 not in (2, 7) else ""
    paths = [make_adapter(tmp_path / str(scale), scale=scale) for scale in (1, 2)]
    made_by: dict[str, set[Maker]] = {}
    hosts = [Host(engines(depth=2, fixed_weights=fixed, training_run=run), made_by) for _ in range(2)]
    for number in range(12):
        for _ in range(chance.randint(1, 5)):
            act(chance.choice(hosts), chance, paths, fixed=fixed)
        shared = compare(*hosts, number)
        if run and not shared:  # else most of a history would be about engines that are alone
            weights = chance.choice(sorted({"v1", "v2", "v3"} - {host.core.get_weight_version() for host in hosts}))
            for host in hosts:
                host.update(weights)
            if chance.random() < 0.5:
                assert compare(*hosts, 100 + number)


@pytest.mark.parametrize("call", [Host.reset, Host.pause, lambda host: host.sleep(1)], ids=["reset", "pause", "sleep"])
@pytest.mark.parametrize("fixed", [False, True])
def test_after_a_reset_an_engine_shares_or_says_once_why_not(engines, caplog, call, fixed):
    made_by: dict[str, set[Maker]] = {}
    one, other = (Host(engines(depth=2, fixed_weights=fixed), made_by) for _ in range(2))
    one.serve(PROMPT)
    call(one)
    assert one.serve(PROMPT) == (16 if fixed else 0)
    assert compare(one, other, 0) == fixed
    assert [host.figures[metrics.ISOLATED.series()] for host in (one, other)] == [not fixed, False]
    lines = [record for record in caplog.records if ALONE_LINE in record.getMessage()]
    assert [line.levelno for line in lines] == [logging.WARNING] * (not fixed)
    assert fixed or all(part in lines[0].getMessage() for part in ("a pause", "restart", "fixed_weights: true"))


def test_the_log_names_a_write_and_does_not_advise_a_setting_that_would_not_help(engines, caplog):
    host = Host(engines(depth=2), {})
    host.sleep(2)
    host.reset()
    host.serve(PROMPT)
    [line] = [line for line in caplog.messages if ALONE_LINE in line]
    assert "the call sleep may have changed the weights" in line
    assert "fixed_weights" not in line


def test_a_version_does_not_name_weights_that_are_written_after_it(engines):
    made_by: dict[str, set[Maker]] = {}
    one, other = (Host(engines(depth=2, training_run="run"), made_by) for _ in range(2))
    one.update("v1")
    other.update("v1")
    other.write("update_weights", "v2")
    assert not compare(one, other, 0)
