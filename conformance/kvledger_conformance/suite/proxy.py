"""The proxy in front of a pair. It sends each request to the prefiller for one token, and to the decoder for its answer."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from vllm.v1.request import Request, RequestStatus

from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.properties import require

PREFILLER, DECODER = "prefiller", "decoder"
SUFFIX = "-00000000"
"""vLLM's server adds such a suffix to a request's id, so the two engines know a request under different ids."""
Parameters = dict[str, Any]


def _for_remote_decode(_request_id: str, _transfer_id: str) -> Parameters:
    return {"do_remote_decode": True, "do_remote_prefill": False}


@dataclass(frozen=True)
class Proxy:
    """The `kv_transfer_params` that a proxy gives each engine. The functions get the request's id, and a unique id.

    Without `to_decoder`, the proxy waits for the prefiller's answer and passes on its parameters, as NIXL needs it.
    With it, both engines get the request at once.
    """

    to_prefiller: Callable[[str, str], Parameters] = _for_remote_decode
    to_decoder: Callable[[str, str], Parameters] | None = None


@dataclass(eq=False)
class Handover:
    """One client's request on its way through a pair."""

    name: str
    prompt: list[int]
    tokens: int
    stop: int
    priority: int
    unsent: dict[str, Parameters | None]
    """By side: the parameters of a request that the proxy has yet to send. None: it waits for the prefiller's answer."""
    sent: dict[str, Request] = field(default_factory=dict)

    def id_on(self, side: str) -> str:
        return self.name + SUFFIX if side == PREFILLER else self.name

    def is_running(self, side: str) -> bool:
        return side in self.sent and not self.sent[side].is_finished()

    @property
    def is_awaited(self) -> bool:
        """Whether the decoder has the request, or will get it."""
        return DECODER in self.unsent or self.is_running(DECODER)

    @property
    def was_prefilled(self) -> bool:
        """Whether the prefiller has computed the prompt, and answered."""
        ends = (RequestStatus.FINISHED_LENGTH_CAPPED, RequestStatus.FINISHED_STOPPED)
        return PREFILLER in self.sent and self.sent[PREFILLER].status in ends


class Handovers:
    """The requests of one pair, as its proxy knows them."""

    def __init__(self, proxy: Proxy, engines: dict[str, Engine], note: Callable[[str], None]) -> None:
        self._proxy, self._engines, self._note = proxy, engines, note
        self.all: list[Handover] = []
        self.delayed: set[str] = set()
        """The sides to which the proxy sends nothing for now."""
        self.was_delayed = False
        self._listen(engines[PREFILLER].scheduler)

    def _listen(self, scheduler: Any) -> None:
        update = scheduler.update_from_output

        def update_from_output(*args: Any, **kwargs: Any) -> Any:
            answers = update(*args, **kwargs)
            for output in (one for client in (answers or {}).values() for one in client.outputs if one.finished):
                self._answered(output.request_id, output.kv_transfer_params)
            return answers

        scheduler.update_from_output = update_from_output

    def _answered(self, request_id: str, parameters: Parameters | None) -> None:
        one = self.named(request_id.removesuffix(SUFFIX))
        if one is not None and one.was_prefilled and DECODER in one.unsent and self._proxy.to_decoder is None:
            one.unsent[DECODER] = json.loads(json.dumps(parameters or {}))  # as over HTTP

    def named(self, name: str) -> Handover | None:
        """The newest request with this id."""
        return next((one for one in reversed(self.all) if one.name == name), None)

    def add(self, name: str, prompt: list[int], tokens: int, stop: int, priority: int) -> None:
        """A client's request reaches the proxy."""
        earlier, unique, proxy = self.named(name), f"handover-{len(self.all)}", self._proxy
        require(earlier is None or not earlier.unsent, f"{name} is on its way")
        require(earlier is None or self._engines[DECODER].shape.reuse_ids != "never", f"{name} may not come back")
        to_decoder = None if proxy.to_decoder is None else proxy.to_decoder(name, unique)
        unsent = {PREFILLER: proxy.to_prefiller(name, unique), DECODER: to_decoder}
        one = Handover(name, prompt, tokens, stop, priority, unsent)
        for side, engine in self._engines.items():
            engine.require_id(one.id_on(side))
        self.all.append(one)

    def send(self) -> None:
        """Send what is ready, and not delayed."""
        for one in self.all:
            for side, parameters in list(one.unsent.items()):
                if parameters is not None and side in self.delayed:
                    self.was_delayed = True
                elif parameters is not None:
                    tokens, stop = (1, int(one.stop == 1)) if side == PREFILLER else (one.tokens, one.stop)
                    self._send(one, side, list(one.prompt), tokens, stop)

    def _send(self, one: Handover, side: str, prompt: list[int], tokens: int, stop: int = 0) -> None:
        self._note(f"the proxy sends {one.name} to the {side}")
        transfer, add = one.unsent.pop(side), self._engines[side].add
        one.sent[side] = add(one.id_on(side), prompt, tokens, stop, priority=one.priority, transfer=transfer)

    def reject(self, one: Handover) -> None:
        """The decoder's server refuses a request. vLLM tells the connector with a request of one token, aborted at once."""
        require(one.unsent.get(DECODER) is not None, f"{one.name} is not on its way to the decoder")
        self._send(one, DECODER, [0], 1)
        self.abort(one, DECODER)

    def abort(self, one: Handover, side: str, *, during: bool = False) -> None:
        """The proxy closes its connection to one engine, or never opens it."""
        engine, request_id = self._engines[side], one.id_on(side)
        one.unsent.pop(side, None)
        if side == PREFILLER and not one.was_prefilled and self._proxy.to_decoder is None:
            one.unsent.clear()  # there is no answer to pass on
        if one.is_running(side) and request_id not in engine.aborting:
            if during:
                engine.aborting.append(request_id)
            else:
                engine.scheduler.finish_requests(request_id, RequestStatus.FINISHED_ABORTED)

    def give_up_orphans(self) -> None:
        """A proxy that has lost a request on one engine ends it on the other, too."""
        for one in self.all:
            if not (one.was_prefilled or one.is_running(PREFILLER) or PREFILLER in one.unsent):
                self.abort(one, DECODER)
