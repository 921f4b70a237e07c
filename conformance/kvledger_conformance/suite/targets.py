"""Connectors under test: kvledger, vLLM's in-tree Mooncake store connector and OffloadingConnector, or any class by name."""

import contextlib
import dataclasses
import functools
import importlib
import itertools
import json
import math
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from vllm.distributed.kv_transfer.kv_connector import utils

from kvledger_conformance.engine import compat, copies
from kvledger_conformance.engine.build import build_engine
from kvledger_conformance.engine.engine import Engine, VirtualClock
from kvledger_conformance.properties import Impossible
from kvledger_conformance.store import master, standin
from kvledger_conformance.store.transfer import COPIES
from kvledger_conformance.store.world import World
from kvledger_conformance.suite.damage import DAMAGES

_numbers = itertools.count(1)


@dataclass(frozen=True)
class Target:
    """A connector class and how to configure it against a store.

    `extra(address)` gives its `kv_connector_extra_config`; `around` is entered for the life of one engine; `close` ends
    what the class's own shutdown leaves behind, so that thousands of engines fit in one process.
    """

    name: str
    module: str
    class_name: str
    extra: Callable[[str], dict[str, Any]] = lambda _address: {}
    around: Callable[[Callable[[], float], str], Any] = lambda _clock, _address: contextlib.nullcontext()
    close: Callable[[Engine], None] = lambda _engine: None
    refine: Callable[[Engine], None] | None = None
    """Further checks of this target's own state, after every action."""
    options: dict[str, Any] = field(default_factory=dict)
    holds: tuple[str, ...] = ("put", "get", *COPIES)
    """Operations that may be held for long; a connector that waits for one inside a hook would wait with it."""

    longest_call_s: float | None = None
    """Seconds after which the connector's own settings let it give up KV blocks that a call to the store still moves. The
    harness's clock does not get there while it holds one. None: the connector does not go by the harness's clock."""
    damages: tuple[str, ...] = ()
    """What the store may do to objects: the kinds of damage that the connector has to notice."""
    reset_waits: bool = False
    """Whether a reset waits for running puts by design. A held put then blocks the reset, and that is no finding."""
    uses_store: bool = True
    """Whether the connector keeps its blocks in Mooncake. If not, the suite can neither watch its transfers nor fail them."""

    def version(self) -> str:
        """What the report calls this target."""
        return f"{self.name} on vLLM {compat.VLLM_VERSION}"

    def with_options(self, **options: Any) -> "Target":
        """The same target with further settings of its own."""
        return dataclasses.replace(self, options={**self.options, **options})


@contextlib.contextmanager
def running(
    target: Target, shape: compat.Shape, store: World | str, *, kind: type[Engine] = Engine
) -> Iterator[Engine]:
    """An engine around the target's connector, closed at the end whatever happened. `kind` is the class to build.

    `store`: a world, for the stand-in to serve, or the address of a real Mooncake master. On a real store, time and
    transfers are real: nothing can be held or scripted, and what needs to see each transfer is not checked.
    """
    clock, real = VirtualClock(), isinstance(store, str)
    with contextlib.ExitStack() as stack:
        world, address = stack.enter_context(_serving(store))
        # here: its module may say `from mooncake.store import ...`
        connector_class = getattr(importlib.import_module(target.module), target.class_name)
        stack.enter_context(target.around(time.monotonic if real else clock, address))
        if not real:
            stack.enter_context(copies.watched(world))
        extra = {**target.extra(address), **target.options}
        config = functools.partial(compat.make_config, shape, target.class_name, target.module, extra)
        try:
            engine = build_engine(kind, shape, world, clock, connector_class, config)
        except Exception as error:
            if shape.depth == 1:
                raise
            raise Impossible(f"the connector refuses two steps in flight: {error}") from error
        engine.refine = target.refine
        engine.longest_call_s = target.longest_call_s or math.inf
        if real:
            engine.rest = lambda: None  # steps go on while transfers run
        try:
            yield engine
        finally:
            world.shut()
            for rank in engine.ranks:
                rank.stream.shut()
            for rank in engine.ranks:  # in vLLM's order: ranks first, then the scheduler side
                rank.connector.shutdown()
            engine.connector.shutdown()
            target.close(engine)


@contextlib.contextmanager
def _serving(store: World | str) -> Iterator[tuple[World, str]]:
    """The engine's world, which is the stand-in's or nobody's, and the address of the store's master."""
    if isinstance(store, str):
        yield World(), store
        return
    with standin.installed(store), contextlib.closing(master.MasterPort()) as port:
        yield store, port.address


# -- kvledger --------------------------------------------------------------


TRANSFER_TIMEOUT_S, QUARANTINE_S = 40.0, 20.0
"""A call that reads or writes KV blocks ends within both together, whatever Mooncake does."""
DIRECT_NOTICES = ("swap", "stale", "foreign-end")
"""A direct transfer checks only the key's tag at the end of an object."""


def _kvledger_extra(address: str) -> dict[str, Any]:
    return {
        "master_server_address": address,
        "mode": "standalone-store",
        "staging_bytes": "64KiB",
        "max_batch_bytes": "4KiB",
        "shutdown_timeout_s": 5.0,
        "lookup_wait_s": 10.0,
        "lookup_timeout_s": 20.0,
        "decline_slow_loads": False,
        "retry_backoff_s": 2.0,
        "breaker_open_s": 2.0,
        "stall_timeout_s": 8.0,
        "load_timeout_s": 30.0,
        "transfer_timeout_s": TRANSFER_TIMEOUT_S,
        "quarantine_s": QUARANTINE_S,
    }


@contextlib.contextmanager
def _kvledger_clock(clock: Callable[[], float], _address: str) -> Iterator[None]:
    """Every bound of kvledger is measured by the harness's clock."""
    from kvledger_conformance.suite import kvledger

    kvledger.drive(clock)
    yield


KVLEDGER = Target(
    name="kvledger",
    module="kvledger_conformance.suite.kvledger",
    class_name="DrivenConnector",
    extra=_kvledger_extra,
    around=_kvledger_clock,
    longest_call_s=TRANSFER_TIMEOUT_S + QUARANTINE_S,
    damages=tuple(DAMAGES),
)

# -- vLLM's in-tree connector ----------------------------------------------


@contextlib.contextmanager
def _in_tree_environment(clock: Callable[[], float], address: str, *, offload: bool = False) -> Iterator[None]:
    settings = {
        "metadata_server": "P2PHANDSHAKE",
        "master_server_address": address,
        "protocol": "tcp",
        "device_name": "",
        "mode": "embedded",
        "global_segment_size": "16MB",
        "local_buffer_size": "16MB",
        "enable_offload": offload,
    }
    with tempfile.TemporaryDirectory(prefix="conformance-", ignore_cleanup_errors=True) as folder:
        path = Path(folder, "mooncake.json")
        path.write_text(json.dumps(settings))
        changed = {"MOONCAKE_CONFIG_PATH": str(path), "VLLM_RPC_BASE_PATH": folder}
        if offload:  # the budget of the SSD tier's staging buffer, so small that every key is a batch of its own
            changed["VLLM_MOONCAKE_DISK_STAGING_USABLE_RATIO"] = "0.00001"
        # From 0.34 on a circuit breaker leaves a failing store alone for 30 s. They have to pass when a script waits.
        breaker_time = mock.patch.object(utils, "time", mock.Mock(wraps=time, monotonic=clock), create=True)
        with mock.patch.dict(os.environ, changed), breaker_time:
            yield


class _EndThread:
    """A queue item whose handling ends the transfer thread: it has no end of its own."""

    def __getattr__(self, _name: str) -> Any:
        raise SystemExit


def _in_tree_close(engine: Engine) -> None:
    """End the threads and sockets that the connector's shutdown leaves behind."""
    for rank in engine.ranks:
        worker = rank.connector.connector_worker
        for thread in (worker.kv_send_thread, *worker.kv_recv_threads):
            if thread is not None:
                thread.request_queue.put(_EndThread())
                thread.join(5)
    client = engine.connector.connector_scheduler.client
    server = engine.ranks[0].connector.connector_worker.lookup_server
    server.running = False
    if not server.thread.is_alive() or not _answers(client):
        _stuck.append((client, server))  # its client waits for ever; ending the sockets would wait with it
        return
    server.thread.join(5)
    server.close()
    server.ctx.term()
    client.executor.shutdown(wait=False, cancel_futures=True)
    client.socket.close(linger=0)
    client.ctx.term()


_stuck: list[Any] = []


def _answers(client: Any) -> bool:
    """Whether the server still hears its client, and so that it is to end."""
    try:
        client.executor.submit(_last_words, client).result(10)
    except TimeoutError:
        return False
    return True


def _last_words(client: Any) -> None:
    client.socket.send(b"?")
    client.socket.recv()


VLLM = Target(
    name="vllm",
    module=f"{compat.IN_TREE}.connector",
    class_name="MooncakeStoreConnector",
    # From 0.34 on a lookup may take one real second by default. A busy machine must not look like a bug.
    extra=lambda _address: {"lookup_rpc_port": next(_numbers), "lookup_timeout_s": 4.0},
    around=_in_tree_environment,
    close=_in_tree_close,
    reset_waits=True,
    damages=tuple(DAMAGES),
)

OFFLOADING = Target(
    name="offloading-connector",
    module="vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector",
    class_name="OffloadingConnector",
    extra=lambda _address: {
        "spec_module_path": "kvledger_conformance.store.offloading",
        "spec_name": "SpecWithoutGpu",
        "cpu_bytes_to_use": 1 << 20,
    },
    holds=("put", "get"),
    uses_store=False,
)

BUILT_IN = {
    t.name: t
    for t in (
        KVLEDGER,
        dataclasses.replace(
            KVLEDGER, name="kvledger-direct", options={"transfer_mode": "direct"}, damages=DIRECT_NOTICES
        ),
        dataclasses.replace(KVLEDGER, name="kvledger-sync"),  # of earlier versions, which could load within a step
        dataclasses.replace(KVLEDGER, name="kvledger-decode", options={"save_decode_cache": True}),
        OFFLOADING,
        VLLM,
        # with the SSD tier on: loads are split into sub-batches
        dataclasses.replace(VLLM, name="vllm-offload", around=functools.partial(_in_tree_environment, offload=True)),
    )
}


def replace(target: Target, extra: Callable[[str], dict[str, Any]]) -> Target:
    """The target with further settings that may name the master's address."""
    return dataclasses.replace(target, extra=lambda address: {**target.extra(address), **extra(address)})


def find(name: str) -> Target:
    """The target called `name`: a built-in one, or MODULE:CLASS.

    Raises:
        ValueError: neither.
    """
    if name in BUILT_IN:
        return BUILT_IN[name]
    module, colon, class_name = name.partition(":")
    if not colon or not module or not class_name:
        raise ValueError(f"target {name!r} is not one of {sorted(BUILT_IN)} and not MODULE:CLASS")
    return Target(name=name, module=module, class_name=class_name)
