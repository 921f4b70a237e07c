"""Connectors under test: kvledger, vLLM's in-tree Mooncake store connector and OffloadingConnector, or any class by name."""

import contextlib
import dataclasses
import functools
import importlib
import itertools
import json
import math
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from kvledger_conformance.engine import compat, copies, cuda, watch
from kvledger_conformance.engine.build import build_engine
from kvledger_conformance.engine.engine import Engine, VirtualClock
from kvledger_conformance.properties import Impossible, Violation
from kvledger_conformance.store import master, standin
from kvledger_conformance.store.transfer import COPIES, PREFILL
from kvledger_conformance.store.world import World
from kvledger_conformance.suite.damage import DAMAGES
from kvledger_conformance.suite.setup import Setup

_numbers = itertools.count(1)


@dataclass(frozen=True)
class Target:
    """A connector class and how to configure it against a store.

    `prepare(setup)` runs before each engine. Its result, `extra(address)` and `options` make the connector's
    `kv_connector_extra_config`, in which "{folder}" becomes an empty folder. `around` is entered for the life of one engine.
    `close` ends what the class's own shutdown leaves behind, so that thousands of engines fit in one process.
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
    """Operations that a script may hold."""

    longest_call_s: float | None = None
    """Seconds after which the connector's own settings let it give up KV blocks that a call to the store still moves. The
    harness's clock does not get there while it holds one. None: the connector does not go by the harness's clock."""
    damages: tuple[str, ...] = ()
    """What the store may do to objects: the kinds of damage that the connector has to notice."""
    reset_waits: bool = False
    """Whether a reset waits for running puts by design. A held put then blocks the reset, and that is no finding."""
    uses_store: bool = True
    """Whether the connector keeps its blocks in Mooncake; the control finds out. If not, scripts delay its copies at the KV
    memory, and its faults are those of `Setup.intercept` and `Setup.lose`."""
    prepare: Callable[[Setup], dict[str, Any]] = lambda _setup: {}
    plain_objects: bool | None = None
    """Whether keys contain vLLM's block hashes and objects begin with the KV, so that each put can be checked at once.
    Other objects are judged only when they come back. None: the control finds out."""
    late_forwards: bool | None = None
    """Whether a forward may run after its hooks, as on a GPU. Only False turns that off. It is for a connector that sees CPU
    tensors, and relies on their forward to be over when it returns."""
    hooks_wait: bool = True
    """Whether a hook may wait for a transfer. The suite then lets the transfer go on. If not, such a hook counts as hung."""
    late_s: int = 18
    """Seconds on the suite's clock after which the bytes of a call that gave up stop moving."""
    variants: tuple[tuple[str, Any], ...] = ()
    """Settings and values that the machine "whole" draws from. Only a target that has some is held to that machine's
    expectations of hits and waits."""
    longest_wait_s: float = math.inf
    """For that machine: how long a store that fails may keep a request waiting on an engine that computes nothing."""
    block_size: int | None = None
    """Tokens of a block. None: as each scenario says, mostly 4."""
    prompt_blocks: int = 1
    """Prompts and the pool are so many times as long. A connector that stores chunks names the blocks of one chunk."""
    guards_against_vllm: bool = False
    """Whether the connector promises right KV in spite of vLLM's known bugs. These then count as its own, and so
    does a draft layer's KV for another next token, which vLLM's own connectors accept."""
    longest_copy_s: float = math.inf
    """Seconds on the suite's clock after which the connector gives up a copy out of blocks, and frees them. It must then
    throw away what it has copied."""
    copies_out: bool | None = None
    """Whether a thread of the connector copies KV out of blocks with torch. None: the control finds out."""
    intercepts: bool = False
    """Whether `prepare` calls `Setup.intercept`; the control finds out."""
    pair: bool = False
    """Whether the connector moves KV from a prefiller to a decoder. `prepare` then runs for each of them."""
    longest_lease_s: float = 540.0
    """Seconds on the suite's clock for which a prefiller may keep blocks that nobody asks for. vLLM's longest is 480."""

    def __post_init__(self) -> None:
        for name, value in (("block_size", self.block_size), ("prompt_blocks", self.prompt_blocks)):
            if value is not None and (not isinstance(value, int) or value < 1):
                raise ValueError(f"{name} is {value!r}; give a whole number of at least 1")

    def excuses(self, violation: Violation) -> bool:
        """Whether a breach counts as vLLM's, and not as the connector's."""
        return bool(violation.vllm_bug) and not self.guards_against_vllm

    def sized(self, shape: compat.Shape) -> compat.Shape:
        """A script's shape with this target's block size and length of prompts."""
        shape = shape.paired() if self.pair else shape
        return shape.stretched(self.block_size or shape.block_size, self.prompt_blocks)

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
    Of a pair, this is the decoder, and the prefiller is its `peer`.
    """
    with set_up(target, shape, store, kind=kind) as (engine, _):
        yield engine


@contextlib.contextmanager
def set_up(
    target: Target, shape: compat.Shape, store: World | str, *, kind: type[Engine] = Engine
) -> Iterator[tuple[Engine, Setup]]:
    """As `running`, with the setup that the target has prepared."""
    clock, real, shape = VirtualClock(), isinstance(store, str), target.sized(shape)
    with contextlib.ExitStack() as stack:
        stack.enter_context(watch.engine_life())
        world, address = stack.enter_context(_serving(store))
        engines: list[Engine] = []
        setup = None
        for side, own in ((PREFILL, shape.prefiller), ("", shape)) if target.pair else (("", shape),):
            setup = Setup(own, address, time.monotonic if real else clock, stack, world, peer=setup)
            if not real:  # a connector without an address must neither reach a real master nor start a store
                setup.environment(MOONCAKE_MASTER=address)
            extra = {**target.prepare(setup), **_with_folder({**target.extra(address), **target.options}, setup)}
            # here: its module may say `from mooncake.store import ...`
            connector_class = getattr(importlib.import_module(target.module), target.class_name)
            stack.enter_context(target.around(time.monotonic if real else clock, address))
            if not real and not engines:
                stack.enter_context(copies.watched(world))
                stack.enter_context(cuda.installed(world))
            world.hook_thread = threading.get_ident() if target.hooks_wait else None
            named = target.class_name, target.module, {**extra, **dict(own.settings)}
            config = functools.partial(compat.make_config, own, *named, engine_id=setup.engine_id)
            try:
                engine = build_engine(kind, own, world, clock, connector_class, config, side)
            except Exception as error:
                if own.depth == 1 or isinstance(error, Impossible):
                    raise
                raise Impossible(f"the connector refuses two steps in flight: {error}") from error
            stack.callback(_close, target, engine, setup)
            _describe(engine, target, setup)
            if real:
                engine.rest = lambda: None  # steps go on while transfers run
            if engines:
                engine.peer, engines[0].peer = engines[0], engine
            engines.append(engine)
        yield engine, setup  # type: ignore[misc]  # the loop has run


def _describe(engine: Engine, target: Target, setup: Setup) -> None:
    """Tell an engine what its connector promises."""
    shape = engine.shape
    engine.refine, engine.lose, engine.replaced = target.refine, setup.lose, setup.replaced
    engine.longest_call_s = target.longest_call_s or math.inf
    engine.longest_copy_s, engine.timers = target.longest_copy_s, setup.timers
    engine.follows_clock = setup.follows_clock or target.longest_call_s is not None
    order_is_known = not (shape.draft or shape.settings or shape.rank_heads > 1)
    engine.plain_objects = bool(target.plain_objects) and order_is_known
    engine.exact_drafts = target.guards_against_vllm
    engine.late_forwards = target.late_forwards is not False


def _close(target: Target, engine: Engine, setup: Setup) -> None:
    setup.link.shut()
    engine.world.shut()
    engine.shutdown()
    target.close(engine)


def _with_folder(value: Any, setup: Setup) -> Any:
    """Settings in which "{folder}" is the engine's folder."""
    if isinstance(value, str) and "{folder}" in value:
        return value.replace("{folder}", str(setup.folder))
    if isinstance(value, dict):
        return {key: _with_folder(one, setup) for key, one in value.items()}
    return [_with_folder(one, setup) for one in value] if isinstance(value, list) else value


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
        "load_threads": 2,  # the default depends on the host
        "lookup_wait_s": 10.0,  # real time: a run must not depend on how busy the host is
        "lookup_timeout_s": 20.0,
    }


_SECOND_PER_STEP = {
    "retry_backoff_s": 2.0,
    "breaker_open_s": 2.0,
    "stall_timeout_s": 8.0,
    "load_timeout_s": 30.0,
    "silence_timeout_s": 30.0,
    "transfer_timeout_s": TRANSFER_TIMEOUT_S,
    "quarantine_s": QUARANTINE_S,
}
"""Time limits that a script of a few steps reaches. Shapes with `token_s` have kvledger's defaults instead."""
_VARIANTS = (
    *[("save_decode_cache", True)] * 4,
    *[("transfer_mode", "direct")] * 2,
    ("compression", "off"),
    ("integrity", "off"),
    ("lookup_async", False),
    ("shared_load_wait_s", 0),
    ("load_threads", 8),
)


def _around_kvledger(_clock: Callable[[], float], _address: str) -> Any:
    from kvledger_conformance.suite import kvledger

    return kvledger.in_plain_sight()


def _prepare_kvledger(setup: Setup) -> dict[str, Any]:
    """Every bound of kvledger is measured by the suite's clock, and the suite can read what kvledger encrypts."""
    from kvledger_conformance.suite import kvledger

    kvledger.drive(setup.follow_clock(), setup.folder)
    hidden = kvledger.HiddenObjects()
    setup.at_end(hidden.close)
    setup.reveal(hidden.plain_key, hidden.plain_bytes)
    return {} if setup.shape.token_s else _SECOND_PER_STEP


KVLEDGER = Target(
    name="kvledger",
    module="kvledger_conformance.suite.kvledger",
    class_name="DrivenConnector",
    extra=_kvledger_extra,
    around=_around_kvledger,
    prepare=_prepare_kvledger,
    plain_objects=True,
    guards_against_vllm=True,
    hooks_wait=False,
    longest_copy_s=TRANSFER_TIMEOUT_S,
    longest_call_s=TRANSFER_TIMEOUT_S + QUARANTINE_S,
    damages=tuple(DAMAGES),
    variants=_VARIANTS,
    longest_wait_s=5.0,
)

# -- vLLM's in-tree connector ----------------------------------------------


def _prepare_in_tree(setup: Setup, *, offload: bool = False) -> dict[str, Any]:
    settings = {
        "metadata_server": "P2PHANDSHAKE",
        "master_server_address": setup.address,
        "protocol": "tcp",
        "device_name": "",
        "mode": "embedded",
        "global_segment_size": "16MB",
        "local_buffer_size": "16MB",
        "enable_offload": offload,
    }
    path = setup.folder / "mooncake.json"
    path.write_text(json.dumps(settings))
    setup.environment(MOONCAKE_CONFIG_PATH=str(path), VLLM_RPC_BASE_PATH=str(setup.folder))
    if offload:  # the budget of the SSD tier's staging buffer, so small that every key is a batch of its own
        setup.environment(VLLM_MOONCAKE_DISK_STAGING_USABLE_RATIO="0.00001")
    # From 0.34 on a circuit breaker leaves a failing store alone for 30 s. They have to pass when a script waits.
    setup.follow_clock("vllm.distributed.kv_transfer.kv_connector.utils")
    return {}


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
    prepare=_prepare_in_tree,
    plain_objects=True,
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
    uses_store=False,
)

BUILT_IN = {
    t.name: t
    for t in (
        KVLEDGER,
        dataclasses.replace(
            KVLEDGER, name="kvledger-direct", options={"transfer_mode": "direct"}, damages=DIRECT_NOTICES
        ),
        dataclasses.replace(KVLEDGER, name="kvledger-decode", options={"save_decode_cache": True}),
        OFFLOADING,
        VLLM,
        # with the SSD tier on: loads are split into sub-batches
        dataclasses.replace(VLLM, name="vllm-offload", prepare=functools.partial(_prepare_in_tree, offload=True)),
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
        raise ValueError(f"target {name!r} is not the name of a target, and not MODULE:CLASS")
    return Target(name=name, module=module, class_name=class_name)
