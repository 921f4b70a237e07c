"""Targets for pairs of engines with vLLM's connectors for Mooncake's transfer engine. A stand-in takes that library's place.

The connector's event loops, ZeroMQ sockets and bootstrap server are real. The loops go by the suite's clock, which
also times ZeroMQ's and HTTP's waits, and neither the sockets nor the server leave the process.
"""

import asyncio
import contextlib
import functools
import importlib
import itertools
import math
import selectors
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from types import ModuleType
from typing import Any

import torch
import zmq
import zmq.asyncio

from kvledger_conformance.connectors import V1, needs
from kvledger_conformance.engine.watch import settle
from kvledger_conformance.link.link import Link, LinkError
from kvledger_conformance.link.mooncake import Network, TransferEngine
from kvledger_conformance.testing import Proxy, Setup, target

needs.vllm((0, 32), "a pair with Mooncake")
PUSH, PULL = f"{V1}.mooncake.mooncake_connector", f"{V1}.mooncake.mooncake_pull_connector"
HOST = "127.0.0.1"
BOOTSTRAP = f"{HOST}:1"
"""Only a name: nothing listens there, and nothing connects."""
END_S = 10.0


@target(f"{PUSH}:MooncakeConnector", pair=True, uses_store=False)
def mooncake_pair(setup: Setup) -> dict[str, Any]:
    """The decoder names its blocks, and the prefiller writes into them. The proxy asks both at once."""
    if setup.peer is None:
        _replace_the_outside(setup, importlib.import_module(PUSH))
        setup.proxy = _proxy(setup.engine_id)
    return {"bootstrap_server_address": BOOTSTRAP}


@target(f"{PULL}:MooncakePullConnector", pair=True, uses_store=False)
def mooncake_pull(setup: Setup) -> dict[str, Any]:
    """The prefiller names its blocks, and the decoder reads them."""
    needs.vllm((0, 36), "mooncake_pull")
    setup.follow_clock(PULL)
    return mooncake_pair.prepare(setup)


def _proxy(prefiller_id: str) -> Proxy:
    """As `mooncake_connector_proxy.py` in vLLM's examples."""
    to_prefiller = {"do_remote_decode": True, "do_remote_prefill": False}
    to_decoder = {
        "do_remote_decode": False,
        "do_remote_prefill": True,
        "remote_bootstrap_addr": f"http://{BOOTSTRAP}",
        "remote_engine_id": prefiller_id,
    }
    return Proxy(
        lambda _, unique: {**to_prefiller, "transfer_id": f"xfer-{unique}"},
        lambda _, unique: {**to_decoder, "transfer_id": f"xfer-{unique}"},
    )


def _replace_the_outside(setup: Setup, connector: ModuleType) -> None:
    """Give the connector's module what both engines share."""
    clock = setup.follow_clock(PUSH)
    loops, context, network = _Loops(clock), _Context(setup.link), Network(setup.link, clock)
    setup.at_end(context.end)
    setup.at_end(loops.end)

    def meet_time_limits() -> None:
        if network.give_up_overdue():
            settle()
        loops.run_timers()

    setup.timers.append(meet_time_limits)

    engine_class = functools.partial(TransferEngine, network)
    if hasattr(connector, "_load_transfer_engine"):
        setup.patch(connector, "_load_transfer_engine", lambda: engine_class)
    else:
        setup.patch(connector, "TransferEngine", engine_class)
    setup.patch(connector, "get_ip", lambda: HOST)
    setup.patch(torch.accelerator, "current_device_index", lambda: 0)
    setup.patch(connector, "extract_layer_index", lambda name: int(name.removeprefix("layer")))  # it expects a dot
    setup.patch(connector, "select_common_block_size", lambda size, *_: size)  # the CPU's kernel needs 32 tokens
    setup.patch(connector, "asyncio", _Except(asyncio, new_event_loop=loops.new))
    setup.patch(connector, "zmq", _Except(zmq, asyncio=_Except(zmq.asyncio, Context=lambda: context)))
    httpx, server = connector.httpx, connector.MooncakeBootstrapServer(HOST, 0)
    client = functools.partial(httpx.AsyncClient, transport=_transport(httpx, server.app, setup.link))
    setup.patch(connector, "httpx", _Except(httpx, AsyncClient=client))


class _Except:
    """A module, except for some of its names."""

    def __init__(self, module: ModuleType, **replaced: Any) -> None:
        vars(self).update(replaced, _module=module)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


# -- event loops -----------------------------------------------------------


class _Selector(selectors.DefaultSelector):
    """Sleeps until something wakes it, and notes when its loop's next timer is due."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__()
        self._clock, self.due = clock, math.inf

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.due = math.inf if timeout is None else self._clock() + timeout
        return super().select(0 if timeout == 0 else None)


class _Loop(asyncio.SelectorEventLoop):
    """An event loop on the suite's clock."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._now, self.selector = clock, _Selector(clock)
        self._executors: set[Executor] = set()
        self._stopped = threading.Event()
        super().__init__(self.selector)

    def time(self) -> float:
        return self._now()

    def run_forever(self) -> None:
        try:
            super().run_forever()
        finally:
            self._stopped.set()

    def run_in_executor(self, executor: Executor | None, *job: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        if executor is not None:
            self._executors.add(executor)
        return super().run_in_executor(executor, *job)

    def end(self) -> None:
        """End the loop's tasks and threads. The connector does so only when Python collects it, if at all."""
        if self.is_closed():
            return
        asyncio.run_coroutine_threadsafe(_cancel_other_tasks(), self).result(END_S)
        self.call_soon_threadsafe(self.stop)
        if not self._stopped.wait(END_S):
            raise TimeoutError(f"an event loop of the connector was still running after {END_S:g} s")
        for executor in self._executors:
            executor.shutdown(wait=False, cancel_futures=True)
        self.close()


async def _cancel_other_tasks() -> None:
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class _Loops:
    """The event loops of a pair."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._all: list[_Loop] = []

    def new(self) -> _Loop:
        self._all.append(_Loop(self._clock))
        return self._all[-1]

    def run_timers(self) -> None:
        """Wake the loops that have a timer due. One at a time and the earliest first, so that they do not race."""
        for loop in sorted(self._all, key=lambda one: one.selector.due):
            if loop.selector.due <= self._clock():
                loop.call_soon_threadsafe(lambda: None)
                settle()

    def end(self) -> None:
        with contextlib.ExitStack() as stack:
            for loop in self._all:
                stack.callback(loop.end)


# -- the side channel ------------------------------------------------------


class _Socket(zmq.asyncio.Socket):
    """A socket whose TCP addresses are within the process, and whose messages are notices on the link."""

    context: "_Context"

    def bind_to_random_port(self, addr: str, *_: Any, **__: Any) -> int:
        port = next(self.context.ports)
        self.bind(_within_process(f"{addr}:{port}"))
        return port

    def connect(self, addr: str) -> Any:
        return super().connect(_within_process(addr))

    def send(self, data: Any, *_: Any, **__: Any) -> Any:
        return self.send_multipart([data])

    async def send_multipart(self, msg_parts: Any, *_: Any, **__: Any) -> None:  # type: ignore[override]
        loop = asyncio.get_running_loop()
        with contextlib.suppress(LinkError):  # ZeroMQ does not tell a sender that a message cannot leave
            self.context.link.notice(lambda: loop.call_soon_threadsafe(self._deliver, msg_parts))
        await asyncio.sleep(0)  # an unhindered message leaves before its sender can close the socket

    def _deliver(self, parts: Any) -> None:
        if not self.closed:
            super().send_multipart(parts)


def _within_process(address: str) -> str:
    return address.replace("tcp://", "inproc://")


class _Context(zmq.asyncio.Context):
    """The one context of all ranks: sockets within a process reach each other only through that."""

    _socket_class = _Socket
    # pyzmq takes an attribute that the class does not declare for a socket option.
    link: Link
    ports: "itertools.count[int]"

    def __init__(self, link: Link) -> None:
        super().__init__(io_threads=0)
        self.link, self.ports = link, itertools.count(1)

    def term(self) -> None:
        """One rank must not end the context of all."""

    def end(self) -> None:
        self.destroy(linger=0)
        super().term()


def _transport(httpx: Any, app: Any, link: Link) -> Any:
    """An HTTP transport that calls the bootstrap server's application. vLLM chooses the library that `httpx` is."""

    class Transport(httpx.ASGITransport):  # type: ignore[misc]
        async def handle_async_request(self, request: Any) -> Any:
            if request.url.path == "/query":  # the decoder's; the prefiller's ranks register within their engine
                try:
                    await asyncio.wait_for(asyncio.to_thread(link.connect), request.extensions["timeout"]["connect"])
                except TimeoutError as error:
                    raise httpx.ConnectTimeout("the bootstrap server does not answer") from error
                except LinkError as error:
                    raise httpx.ConnectError(str(error)) from error
            return await super().handle_async_request(request)

    return Transport(app)
