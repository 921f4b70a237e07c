"""`kvledger watch` shows the hit rate that the responses tell, or none. It reads what vLLM's own logger exports."""

import gc
import threading
from types import SimpleNamespace

import pytest
from prometheus_client import generate_latest
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.metrics import ray_wrappers
from vllm.v1.metrics.loggers import PrometheusStatLogger
from vllm.v1.metrics.stats import IterationStats

from kvledger.cli import gauges, watch_table
from kvledger.observe import metrics, under_ray
from kvledger.plugin import NAME, register
from kvledger_conformance.engine.compat import Shape, make_config
from tests.integration.test_siblings import Both, Sibling, beside_sibling
from tests.support.live import PROMPT
from tests.support.processes import wait_until

pytestmark = pytest.mark.vllm_interface


class Server:
    """vLLM's logger, which hears an engine's outputs as in a front end."""

    def __init__(self, engine):
        self.cached_tokens = self.prompt_tokens = 0
        self._logger = PrometheusStatLogger(engine.scheduler.vllm_config)
        self._update = engine.scheduler.update_from_output
        engine.scheduler.update_from_output = self._hear

    def _hear(self, *arguments):
        by_client = self._update(*arguments)
        for batch in by_client.values():
            iteration = IterationStats()
            for stats in filter(None, (output.prefill_stats for output in batch.outputs)):
                iteration.prompt_token_stats.update_from_output(stats)
                self.cached_tokens += stats.num_cached_tokens
                self.prompt_tokens += stats.num_prompt_tokens
            self._logger.record(batch.scheduler_stats, iteration)
        return by_client


def watched():
    [samples] = gauges.scrape("").values()
    return watch_table.Look(samples, {}, 1.0)


@pytest.mark.parametrize("is_delivered", [False, True], ids=["only the store", "another connector, too"])
def test_loads_after_a_preemption_neither_count_nor_hide_another_connector(engines, monkeypatch, is_delivered):
    monkeypatch.setattr(gauges, "_page", lambda _: generate_latest().decode())
    monkeypatch.setattr(Sibling, "fails", frozenset(), raising=False)
    engines().serve("writer", PROMPT)
    engine = engines(connector=Both, around=beside_sibling, load_failures="recompute")
    server = Server(engine)
    engine.add("preempted", PROMPT, max_tokens=3)
    engine.run(lambda: engine.requests["preempted"].num_output_tokens >= 1)
    engine.scheduler.set_pause_state(PauseState.PAUSED_ALL)
    engine.run(lambda: not engine.connector.has_pending_push_work())
    assert engine.scheduler.reset_prefix_cache(reset_running_requests=True)
    engine.scheduler.set_pause_state(PauseState.UNPAUSED)
    engine.run_to_idle()
    engine.serve("loads from the sibling" if is_delivered else "misses", PROMPT[::-1])

    look = watched()
    assert look.value(metrics.HIT_TOKENS, metrics.MEMORY) > server.cached_tokens
    assert look.value(metrics.OTHER_CONNECTOR_TOKENS) == 8 * is_delivered
    of_responses = f"{server.cached_tokens / server.prompt_tokens:.1%} of {server.prompt_tokens} prompt tokens"
    assert watch_table.rows(look)["overall hit rate"] == (
        "- (another connector delivers KV)" if is_delivered else of_responses
    )


def test_under_ray_the_gauges_of_an_idle_engine_last_as_long_as_its_logger(monkeypatch):
    """Ray's worker hands each gauge to the node once, and then forgets it."""
    handed = {}

    class RayMetric:
        def __init__(self, name, tag_keys, **_):
            self._name, self._tag_keys = name, tag_keys

        def set(self, value, tags):
            handed[self._name, tags.get("key_prefix")] = value

    def info(prefix):
        return metrics.INFO.series(*(prefix if label == "key_prefix" else "" for label in metrics.INFO.labels))

    monkeypatch.setattr(ray_wrappers, "ray_serve", None)
    monkeypatch.setattr(
        ray_wrappers, "ray_metrics", SimpleNamespace(Gauge=RayMetric, Counter=RayMetric, Histogram=RayMetric)
    )
    monkeypatch.setattr(under_ray, "REPEAT_S", 0.01)
    register()
    logger = ray_wrappers.RayKVConnectorProm(make_config(Shape(), NAME, None, {}), ["engine"], {0: ["0"]})
    logger.observe({metrics.ISOLATED.series(): 0, info("earlier"): 1})
    logger.observe({metrics.ISOLATED.series(): 1, info("earlier"): 0, info("present"): 1})

    handed.clear()
    wait_until(lambda: handed == {("vllm_kvledger_alone", None): 1, ("vllm_kvledger_info", "present"): 1})
    del logger
    gc.collect()
    wait_until(lambda: "kvledger-gauges" not in {thread.name for thread in threading.enumerate()})
