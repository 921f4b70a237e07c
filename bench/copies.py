"""An engine whose two ranks are copies, and a stopwatch on the code that compares them."""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from bench.connectors import CONNECTORS
from bench.engine import BenchEngine, kv_memory
from bench.harness import KVLEDGER
from kvledger.connector import MooncakeLedgerConnector
from kvledger.scheduler.copy_check import CopyCheck
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.side import RankSide
from kvledger_conformance.engine import compat, hooks

CHECK = (
    (SchedulerSide, "_choose_samples"),
    (SchedulerSide, "compare_copies"),
    (CopyCheck, "sort"),
    (RankSide, "_answer_samples"),
)
"""All methods that a step calls for the comparison."""


class _BothRanks(hooks.Hooks):
    """Runs the hooks of two ranks, one after the other. The forward takes its time only once."""

    def __init__(self, first: hooks.Hooks, second: hooks.Hooks, aggregator: KVOutputAggregator) -> None:
        self._first = first
        self._second = second
        self._aggregator = aggregator

    def step(self, output: Any, metadata: Any, forward: hooks.Action, before_collect: hooks.Action) -> hooks.Results:
        first = self._first.step(output, metadata, forward, before_collect)
        second = self._second.step(output, metadata, lambda: None, before_collect)
        answers = [compat.runner_output({}, results()) for results in (first, second)]
        return lambda: self._aggregator.aggregate(answers).kv_connector_output


class EngineOfCopies(BenchEngine):
    """kvledger with one KV head on two ranks."""

    def __init__(self, shape: compat.Shape, forward: Callable[[int], None], **settings: Any) -> None:
        shape = replace(shape, ranks=2, heads=1)
        super().__init__(KVLEDGER, shape, forward, **settings)
        module, name = CONNECTORS[KVLEDGER]
        with compat.as_rank(1, shape), compat.cpu_worker():
            config = compat.make_config(shape, name, module, settings, rank=1)
            self._second = MooncakeLedgerConnector(config, KVConnectorRole.WORKER, compat.make_cache_config(shape, 1))
            second = hooks.attach(self._second, config, dict(zip(shape.layers, kv_memory(shape), strict=True)))
        self._hooks = _BothRanks(self._hooks, second, KVOutputAggregator.from_connector(self.connector, shape.ranks))

    def close(self) -> None:
        self._second.shutdown()
        super().close()


@dataclass(slots=True)
class Stopwatch:
    seconds: float = 0.0

    def around(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*arguments: Any, **named: Any) -> Any:
            begin = time.perf_counter()
            try:
                return method(*arguments, **named)
            finally:
                self.seconds += time.perf_counter() - begin

        return timed


@contextlib.contextmanager
def timing_the_check() -> Iterator[Stopwatch]:
    """Adds up the time that the scheduler and all ranks spend on the comparison."""
    stopwatch = Stopwatch()
    with contextlib.ExitStack() as patches:
        for owner, name in CHECK:
            patches.enter_context(mock.patch.object(owner, name, stopwatch.around(getattr(owner, name))))
        yield stopwatch
