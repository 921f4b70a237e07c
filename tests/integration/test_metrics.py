"""What vLLM's stats, Prometheus and the log hear of engines on a real store: the figures of what happened, and no more.

The engine's stats go the way they go in vLLM: folded over ranks, packed, unpacked, and given to vLLM's own loggers.
"""

import socket
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from prometheus_client import REGISTRY
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorLogging, KVConnectorProm
from vllm.v1.metrics.prometheus import unregister_vllm_metrics

from harness.cluster import used_bytes
from harness.faults import Fault
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.codes import Code
from kvledger.observe import metrics, store_watch
from kvledger.observe.metrics import PREFIX
from kvledger.plugin import NAME, register
from kvledger_conformance.engine.compat import STATS, Shape, make_config
from tests.support.disks import QUICK_TIER, disk_store
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, LiveEngine, live_engine, on_embedded
from tests.support.processes import wait_until
from tests.support.ranks import hold

OBJECT_BYTES = 64 + 16


class FrontEnd:
    """What vLLM's front end keeps of an engine's stats."""

    def __init__(self, engine: Any) -> None:
        unregister_vllm_metrics()
        config = engine.scheduler.vllm_config
        self._prom = KVConnectorProm(config, ["model_name", "engine"], {3: ["tiny", "3"]})
        self.log = KVConnectorLogging(config.kv_transfer_config)
        self.payloads: list[dict[str, Any]] = []
        self.tiers: list[dict[str, int]] = []
        """What vLLM has counted from `get_external_cache_hit_sources`."""
        make = engine.scheduler.make_stats

        def make_stats(*args: Any, **kwargs: Any) -> Any:
            stats = make(*args, **kwargs)
            if stats is not None and stats.kv_connector_stats:
                self.hear(msgspec.msgpack.decode(msgspec.msgpack.encode(stats.kv_connector_stats)))
            if stats is not None and (tiers := stats.connector_prefix_cache_stats.hits_by_source):
                self.tiers.append(tiers)
            return stats

        engine.scheduler.make_stats = make_stats

    def hear(self, payload: dict[str, Any]) -> None:
        self.payloads.append(payload)
        self.log.observe(payload)
        self._prom.observe(payload, 3)

    def value(self, name: str, **labels: str) -> float | None:
        """A sample as Prometheus would scrape it."""
        return REGISTRY.get_sample_value(PREFIX + name, {"model_name": "tiny", "engine": "3", **labels})

    def line(self) -> dict[str, float]:
        """The fields of the next log line."""
        return dict(self.log.transfer_stats_accumulator.reduce())

    def hits(self) -> dict[str, float]:
        return {name.removeprefix("from_"): value for name, value in self.line().items() if name.startswith("from_")}

    def family(self, name: str) -> set[float]:
        """Values of all series of a gauge."""
        return {s.value for family in REGISTRY.collect() for s in family.samples if s.name == PREFIX + name}


@pytest.fixture
def seen(engines):
    """Makes an engine and the front end that hears of it."""

    def make(**facts: Any) -> tuple[LiveEngine, FrontEnd]:
        engine = engines(**facts)
        return engine, FrontEnd(engine)

    return make


def test_an_engine_has_one_series_of_info_and_it_changes_with_the_keys(seen):
    engine, front = seen()
    for number in range(3):
        engine.serve(str(number), PROMPT)
        [info] = [s for family in REGISTRY.collect() for s in family.samples if s.name == PREFIX + "info"]
        assert sum(key.startswith(f"{info.labels['key_prefix']}@") for key in engine.plain_keys()) == 5
        assert (info.value, info.labels["namespace"]) == (1, engine.connector.snapshot()["namespace"])
        assert front.value("alone") == (number > 0)
        assert engine.scheduler.reset_prefix_cache(reset_connector=True)


def test_what_one_engine_saves_and_another_loads(seen):
    cold, front = seen(ranks=2)
    cold.serve("a", PROMPT)
    assert front.value("lookup_tokens_total", result="miss") == 16
    assert front.value("jobs_total", kind="store", result="done") == front.value("job_seconds_count", kind="store") == 1
    for rank in "01":
        assert front.value("objects_total", rank=rank, operation="put", code="OK") == 5
        assert front.value("bytes_total", rank=rank, operation="put") == 5 * OBJECT_BYTES

    warm, front = seen(ranks=2)
    warm.serve("a", PROMPT)
    assert front.value("lookup_tokens_total", result="hit") == 16
    assert front.value("lookups_total", result="answered") == front.value("lookup_seconds_count") == 1
    assert front.value("jobs_total", kind="load", result="done") == 1
    for rank in "01":
        assert front.value("bytes_total", rank=rank, operation="get") == 4 * OBJECT_BYTES
        assert front.value("lane_up", rank=rank, lane="load") == 1


def test_an_engine_at_rest_is_shown_at_rest(seen):
    """No step follows the last one: what it left behind must have been told by then."""
    engine, front = seen()
    for number in range(4):
        engine.add(str(number), [number, *PROMPT])
    engine.run_to_idle()
    held = ["pinned_blocks", "retry_blocks", "open_jobs", "oldest_job_age_seconds", "rank_jobs", "quarantined_blocks"]
    assert {name: front.family(name) for name in held} == {name: {0.0} for name in held}
    jobs = front.value("jobs_total", kind="store", result="done")
    assert jobs is not None
    assert jobs >= 4  # a prompt that is computed in two steps is stored by two
    assert len(front.payloads) < engine.steps


def test_a_store_that_does_not_answer_is_seen_while_it_lasts(seen):
    engine, front = seen()
    gate = hold(engine.clients["rank0"], "put")
    engine.add("a", PROMPT)
    engine.run(lambda: (front.value("oldest_job_age_seconds", kind="store") or 0) > 1)
    assert front.value("open_jobs", kind="store") == 1
    # The rank and the scheduler each send their gauges once a second, but not in the same step.
    engine.run(lambda: front.value("rank_jobs", rank="0", kind="store", state="copied") == 1)
    engine.run(lambda: front.value("pinned_blocks") == 0)  # they are copied, so vLLM may have them
    gate.open()
    engine.run_to_idle()
    assert front.value("pinned_blocks") == front.value("open_jobs", kind="store") == 0


def test_what_the_store_answers_is_shown_by_its_code_and_an_open_breaker_as_open(seen):
    engine, front = seen(breaker_failures=1, max_store_attempts=1)
    engine.clients["rank0"].add(Fault(operation="put", code=int(Code.RPC_FAIL)))
    engine.serve("a", PROMPT)
    assert front.value("objects_total", rank="0", operation="put", code="RPC_FAIL") == 5
    assert front.value("faults_total", rank="0", fault="put RPC_FAIL") == 5
    assert front.value("jobs_total", kind="store", result="unavailable") == 1
    assert front.value("breaker_open", rank="0", breaker="store") == 1


def test_vllms_log_has_one_line_for_an_interval_in_which_something_happened(seen):
    engine, front = seen()
    engine.serve("a", PROMPT)
    lines: list[str] = []

    def log(line: str, *values: str) -> None:
        lines.append(line % values)

    front.log.log(log)
    front.log.log(log)
    assert lines == ["KV Transfer metrics: missed_tokens=16"]


@pytest.mark.parametrize("wanted", [True, False])
def test_only_with_vllms_stats_anything_is_collected(seen, wanted):
    engine, _ = seen()
    for part in (engine.scheduler, engine.scheduler.kv_cache_manager):
        setattr(part, STATS, wanted)
    engine.connector.bind_kv_cache_manager(engine.scheduler.kv_cache_manager)
    connectors = [engine.connector, *(rank.connector for rank in engine.ranks)]
    told: list[Any] = []

    def spied(ask: Callable[[], Any]) -> Callable[[], Any]:
        def asked() -> Any:
            told.append(ask())
            return told[-1]

        return asked

    for connector in connectors:
        connector.get_kv_connector_stats = spied(connector.get_kv_connector_stats)
    engine.serve("a", PROMPT)
    assert engine.connector.snapshot()["store_jobs"]["done"] == 1
    assert len(told) == len(connectors) * engine.steps
    assert any(told) == wanted


def test_as_a_child_of_multi_connector_the_same_arrives():
    register()
    child = {"kv_connector": NAME, "kv_role": "kv_both"}
    config = make_config(Shape(), "MultiConnector", None, {"connectors": [child]})
    unregister_vllm_metrics()
    told = {NAME: {metrics.LOOKUP_TOKENS.series("hit"): 64}}
    KVConnectorProm(config, ["engine"], {0: ["0"]}).observe(told)
    assert REGISTRY.get_sample_value(f"{PREFIX}lookup_tokens_total", {"engine": "0", "result": "hit"}) == 64
    log = KVConnectorLogging(config.kv_transfer_config)
    log.observe(told)
    log.observe(told)
    assert log.transfer_stats_accumulator.reduce() == {NAME: {"hit_tokens": 128}}


def test_faults_of_the_store_clients_themselves_are_exported(seen):
    engine, front = seen()
    with pytest.MonkeyPatch.context() as patch:
        native = type(engine.clients["rank0"]._inner._native)
        for method in {"batch_is_exist", "batch_probe_key"} & set(dir(native)):  # Mooncake 0.3.13 lacks the second
            patch.setattr(native, method, lambda *_: None)
        engine.serve("a", PROMPT)
    assert all(front.value("faults_total", rank=rank, fault="exists malformed answer") for rank in ("0", "scheduler"))


def test_hits_are_counted_by_source_and_a_failed_load_is_no_hit(seen, engines):
    cold = engines()
    cold.serve("a", PROMPT)
    cold.serve("b", PROMPT[::-1])
    warm, front = seen()
    warm.serve("store", PROMPT)
    warm.serve("own", PROMPT[:13])
    assert front.tiers == [{"host": 16}]
    warm.clients["rank0"].add(Fault(operation="get", code=int(Code.OBJECT_NOT_FOUND)))
    assert warm.serve("fails", PROMPT[::-1]) == 16
    assert front.hits() == {"store_memory": 16, "own_cache": 12}
    assert front.value("compute_saved_seconds_total") is None, "no step was large enough to be timed"
    assert warm.connector.scheduler_side.observer.store is None, "the test has named no metrics port"


def test_a_hit_stands_if_the_store_does_not_say_its_tier(seen, engines, monkeypatch):
    engines().serve("a", PROMPT)
    warm, front = seen(enable_offload=True, local_buffer_size="16MiB")
    monkeypatch.setattr(type(warm.clients["lookup"]._inner._native), "batch_get_replica_desc", lambda *_: None)
    warm.serve("a", PROMPT)
    assert (front.hits(), front.tiers) == ({"store_unknown": 16}, [{"external_unspecified": 16}])


def await_reading(engine: LiveEngine) -> None:
    """Wait for a reading of the master's metrics that begins after this call."""
    watch = engine.connector.scheduler_side.observer.store
    for _ in range(2):
        wait_until(lambda before=watch.readings: watch.readings is not before, HANG_S)  # type: ignore[misc]


def test_a_store_that_evicts_to_its_ssd_tier(tmp_path, monkeypatch):
    monkeypatch.setattr(store_watch, "STORE_READ_EVERY_S", 0.2)
    monkeypatch.setattr(store_watch, "READINGS", 1000)
    (tmp_path / "disk").mkdir()
    tier = {"FILE_STORAGE_PATH": tmp_path / "disk", "TOTAL_SIZE_LIMIT_BYTES": 1 << 30}
    for name, value in (QUICK_TIER | {f"MOONCAKE_OFFLOAD_{name}": str(value) for name, value in tier.items()}).items():
        monkeypatch.setenv(name, value)
    both: dict[str, Any] = {"heads": 2, "enable_offload": True}
    with (
        disk_store(tmp_path, "--enable_offload=true") as store,
        live_engine(store, mode="embedded", global_segment_size="16MiB", **both) as cold,
        live_engine(store, ranks=2, master_http=f"127.0.0.1:{store.metrics_port}", **both) as warm,
    ):
        front = FrontEnd(warm)
        await_reading(warm)
        cold.serve("evicted", PROMPT[:13])
        store.await_eviction(cold.stored_keys())
        await_reading(warm)
        writer: Any = cold.clients["rank0"]._inner
        placement = writer._placement

        def with_hard_pin(*arguments, **named):
            """This master would evict the next blocks at once, too."""
            config = placement(*arguments, **named)
            config.with_hard_pin = True
            return config

        writer._placement = with_hard_pin
        cold.serve("in memory", PROMPT)
        warm.serve("a", PROMPT)
        warm.assert_outputs()
    assert (front.hits(), front.tiers) == ({"store_disk": 12, "store_memory": 4}, [{"disk": 12, "host": 4}])
    name = store_watch.store_name(store.master_address)
    assert front.family("store_capacity_bytes") == {16 << 20, 1 << 30}
    assert front.value("store_used_bytes", store=name, tier="disk")
    assert front.value("store_evicted_bytes_per_second", store=name)
    assert {"store_full_pct", "disk_full_pct", "evicted_MiB_per_s"} <= front.line().keys()


def test_a_hit_from_the_files_of_the_master_is_not_called_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(store_watch, "STORE_READ_EVERY_S", 0.1)
    with (
        disk_store(tmp_path, f"--root_fs_dir={tmp_path}") as store,
        live_engine(store, mode="embedded", global_segment_size="16MiB", local_buffer_size="16MiB") as cold,
        live_engine(store, master_http=f"127.0.0.1:{store.metrics_port}", local_buffer_size="16MiB") as warm,
    ):
        front = FrontEnd(warm)
        cold.serve("a", PROMPT)
        store.await_eviction(cold.stored_keys())
        await_reading(warm)
        warm.serve("a", PROMPT)
    assert front.hits() == {"store_unknown": 16}
    assert "disk_full_pct" not in front.line(), "these files have no limit"


def test_the_embedded_store_is_watched_without_a_setting(tmp_path, monkeypatch):
    monkeypatch.setattr(store_watch, "STORE_READ_EVERY_S", 0.1)
    with running_local_store(tmp_path, 32 << 20) as store, live_engine(store, around=on_embedded(tmp_path)) as engine:
        front = FrontEnd(engine)
        engine.serve("a", PROMPT)
        await_reading(engine)
        engine.serve("b", PROMPT)
        assert front.family("store_capacity_bytes") == {32 << 20}
        assert front.family("store_used_bytes") == {used_bytes(store.metrics_port)} != {0}


def test_a_silent_metrics_port_costs_only_the_figures_of_the_store(seen):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        engine, front = seen(master_http=f"127.0.0.1:{silent.getsockname()[1]}")
        engine.serve("a", PROMPT)
    engine.assert_right()
    assert front.line() == {"missed_tokens": 16}


def test_a_rank_tells_of_a_job_that_began_and_ended_within_one_step(seen, monkeypatch):
    monkeypatch.setattr("kvledger.observe.meter.INTERVAL_S", 3600.0)
    engine, front = seen()
    side = engine.ranks[0].connector.rank_side
    collect = side.collect
    monkeypatch.setattr(side, "collect", lambda: side.wait_idle(HANG_S) and collect())
    engine.serve("a", PROMPT)
    engine.serve("b", PROMPT[::-1])
    assert front.value("objects_total", rank="0", operation="put", code="OK") == 10
