"""What an engine tells its operator if it serves without the store: one warning, the state `off`, and an empty snapshot."""

import logging
import os
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from kvledger.errors import SetupError, UnsupportedError
from kvledger.observe import state
from kvledger.observe.meter import Figures, Meter
from kvledger.observe.observer import figures_of
from kvledger.observe.stats import LedgerPromMetrics
from kvledger.protocol import Kind, Ledger, PinTable
from kvledger.scheduler.lookup.service import LookupCounters
from kvledger.settings.config import Settings
from kvledger.settings.place import settings_here
from kvledger.vllm_glue import writes
from kvledger.vllm_glue.front_end import on_metrics_without_connector

if TYPE_CHECKING:
    from vllm.config import VllmConfig

logger = logging.getLogger(__name__)

_LEFT_OUT: dict[str, "WithoutStore"] = {}
"""The models whose connector this process has taken out of vLLM's configuration, by their served name."""


def check_not_required(settings: Settings, obstacle: UnsupportedError) -> None:
    """Raises SetupError if the operator prefers no engine to an engine without its store."""
    if settings.require_store:
        remedy = f"{obstacle.remedy}. The engine does not start without its store, because require_store is set"
        raise SetupError(obstacle.field, obstacle.value, remedy, obstacle.source) from None


class WithoutStore:
    """Stands in for the scheduler side where vLLM asks for statistics. Logs the warning when it is made."""

    def __init__(self, obstacle: UnsupportedError) -> None:
        logger.warning("%s. This engine serves without the store: it neither saves nor loads KV", obstacle)
        self.figures = state.StateGauge().news([state.switched_off(obstacle.field)])
        self._meter = Meter()
        self._meter.on = True

    def telemetry(self) -> Figures:
        return dict(self.figures) if self._meter.is_due(busy=False) else {}


def snapshot_without_store(obstacle: UnsupportedError) -> dict[str, Any]:
    """The keys of every engine's snapshot, so that a program which polls them goes on working."""
    limits = {"max_store_attempts": 1, "stall_timeout_s": 1.0, "retry_backoff_s": 0.0, "outage_pause_s": 0.0}
    unused = Ledger(num_ranks=1, pins=PinTable(0), **limits)  # type: ignore[arg-type]
    return (
        figures_of(unused, hit_tokens=0, loads=0, faults={})
        | {"never": sorted(kind.value for kind in Kind), "loads_declined": 0, "namespace": ""}
        | {"lookups": asdict(LookupCounters()) | {"faults": {}, "breakers": {}}}
        | state.for_snapshot([state.switched_off(obstacle.field)])
        | {"without_store": str(obstacle)}
    )


def leave_out_connector(vllm_config: "VllmConfig", obstacle: UnsupportedError) -> None:
    """In the process that starts the engine. No connector will speak for this engine, so its front end exports the state."""
    check_not_required(settings_here(vllm_config.kv_transfer_config.kv_connector_extra_config, os.environ), obstacle)
    writes.remove_connector(vllm_config)
    _LEFT_OUT[vllm_config.model_config.served_model_name] = WithoutStore(obstacle)
    on_metrics_without_connector(_export_state)


def _export_state(vllm_config: "VllmConfig", *of_vllm: Any) -> LedgerPromMetrics | None:
    """Has the arguments of `build_prom_metrics`."""
    if (left_out := _LEFT_OUT.get(vllm_config.model_config.served_model_name)) is None:
        return None
    exported = LedgerPromMetrics(vllm_config, *of_vllm)
    for engine in exported.per_engine_labelvalues:
        exported.observe(left_out.figures, engine)
    return exported
