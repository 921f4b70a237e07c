"""Targets for pairs of engines with vLLM's NIXL connectors. A stand-in takes the place of the NIXL library."""

import functools
import importlib
import os
from typing import Any

from kvledger_conformance.connectors import V1, needs
from kvledger_conformance.link.nixl import Agent
from kvledger_conformance.suite import targets
from kvledger_conformance.testing import Proxy, Setup, target

needs.vllm((0, 32), "a pair with NIXL")
NIXL = f"{V1}.nixl"
HOST, PORTS = "127.0.0.1", {"kv_producer": 1, "kv_consumer": 2}
"""These only name sockets in the pair's folder."""
PROMISES = ("around", "hooks_wait", "longest_call_s", "longest_copy_s")
"""The fields of kvledger's target that also hold beside NIXL."""


@target(f"{NIXL}:NixlConnector", pair=True, uses_store=False)
def nixl(setup: Setup) -> dict[str, Any]:
    """The decoder reads the prefiller's blocks."""
    setup.environment(VLLM_NIXL_SIDE_CHANNEL_HOST=HOST, VLLM_NIXL_SIDE_CHANNEL_PORT=str(PORTS[setup.shape.role]))
    if setup.peer is not None:
        return {}
    worker, scheduler = (importlib.import_module(f"{NIXL}.base_{part}") for part in ("worker", "scheduler"))
    setup.patch(worker, "NixlWrapper", functools.partial(Agent, setup.link))
    setup.patch(worker, "nixl_agent_config", None)
    setup.patch(worker, "select_common_block_size", lambda size, *_: size)  # the CPU's kernel needs 32 tokens
    setup.patch(os, "sched_setaffinity", lambda *_: None)
    for module in (worker, scheduler):
        setup.patch(module, "make_zmq_path", lambda _scheme, _host, port: f"ipc://{setup.folder}/{port}")
    # The listener ends by itself, but waiting for it would take a second for each engine.
    setup.patch(scheduler.NixlBaseConnectorScheduler, "shutdown", lambda self: self._stop_event.set())
    setup.follow_clock(
        *(f"{NIXL}.{mode}_{part}" for mode in ("base", "pull", "push") for part in ("worker", "scheduler"))
    )
    return {}


@target(f"{NIXL}:NixlPushConnector", pair=True, uses_store=False)
def nixl_push(setup: Setup) -> dict[str, Any]:
    """The prefiller writes into the decoder's blocks, and the proxy asks both at once."""
    if setup.peer is None:
        where = {"remote_engine_id": setup.engine_id, "remote_host": HOST, "remote_port": PORTS["kv_producer"]}
        where |= {"do_remote_decode": False, "do_remote_prefill": True, "tp_size": setup.shape.tp, "pp_size": 1}
        setup.proxy = Proxy(
            lambda _, unique: {"do_remote_decode": True, "do_remote_prefill": False, "transfer_id": unique},
            lambda request_id, unique: {**where, "remote_request_id": request_id, "transfer_id": unique},
        )
    return nixl.prepare(setup)


@target(
    f"{V1}.multi_connector:MultiConnector", pair=True, **{name: getattr(targets.KVLEDGER, name) for name in PROMISES}
)
def kvledger_nixl(setup: Setup) -> dict[str, Any]:
    """NIXL and kvledger under `MultiConnector`, as kvledger's guide to disaggregated prefill sets them up."""
    ledger, is_decoder = targets.KVLEDGER, setup.peer is not None
    settings = {**ledger.prepare(setup), **ledger.extra(setup.address)}
    child = {
        "kv_connector": ledger.class_name,
        "kv_connector_module_path": ledger.module,
        "kv_role": "kv_consumer" if is_decoder else "kv_both",
        "kv_connector_extra_config": settings
        | ({"enable_lookup": False, "save_decode_cache": True} if is_decoder else {}),
    }
    handover = {
        "kv_connector": nixl.class_name,
        "kv_role": setup.shape.role,
        "kv_connector_extra_config": nixl.prepare(setup),
    }
    return {"connectors": [handover, child]}
