"""The verdict on a step that has read wrong KV: whether that matters, and whether the connector or vLLM is to blame."""

from typing import Any, Protocol

from vllm.v1.request import Request

from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.engine.forward import Flight, Suspect
from kvledger_conformance.engine.memory import Rank
from kvledger_conformance.engine.vllm_bugs import GOES_BACK_TO_NO_BLOCK, KEEPS_FAILED_LOAD, REPEATS_LAST_TOKEN, VllmBugs
from kvledger_conformance.properties import Violation


class Host(Protocol):
    """What the verdict needs of its engine."""

    shape: Shape
    scheduler: Any
    ranks: list[Rank]
    aborting: list[str]
    vllm_bugs: VllmBugs
    heard_of_a_failed_load: bool
    for_the_end: Violation | None

    def breach(self, name: str, what: str, vllm_bug: str = "") -> None: ...

    def violation(self, name: str, what: str, vllm_bug: str = "") -> Violation | None: ...


def judge(engine: Host, flight: Flight, transfers: Any) -> None:
    """A read of wrong KV is a breach, unless vLLM throws the result away.

    It does so if the same step reports a failed synchronous load, or if the request has ended or was reset.
    """
    invalid = set(transfers.invalid_block_ids or ()) if transfers is not None else set()
    told = invalid if getattr(flight.output, "has_sync_kv_loads", False) else set()
    for suspect in flight.suspects:
        if not suspect.blocks & told and _is_delivered(engine, suspect.request):
            _blame(engine, suspect, flight)
    _note_failed_load(engine, flight, told)


def _blame(engine: Host, suspect: Suspect, flight: Flight) -> None:
    """The null block holds nobody's KV, so a request reads it only if vLLM has moved the request back."""
    request, is_null = suspect.request, suspect.blocks == {0}
    if is_null and engine.heard_of_a_failed_load:
        engine.breach(*suspect.breach, GOES_BACK_TO_NO_BLOCK)
    elif is_null and flight.loaded[id(request)].stop > flight.start_of(request):
        engine.for_the_end = engine.for_the_end or engine.violation(*suspect.breach, REPEATS_LAST_TOKEN)
    else:
        engine.breach(*suspect.breach, engine.vllm_bugs.behind(*suspect.cell))


def _note_failed_load(engine: Host, flight: Flight, told: set[int]) -> None:
    """From now on vLLM must keep requests away from the reported blocks, and from what was computed on them."""
    spoilt = set(told)
    for work in flight.works:
        if told & {b for table in work.tables for b in table}:
            spoilt |= work.written(engine.shape.block_size)
    for rank in engine.ranks:
        engine.vllm_bugs.note(rank, spoilt, KEEPS_FAILED_LOAD)


def _is_delivered(engine: Host, request: Request) -> bool:
    """Whether core uses what the oldest step in flight computes for the request."""
    known = engine.scheduler.requests.get(request.request_id)
    if known is not request or request.is_finished() or request.request_id in engine.aborting:
        return False
    return not (getattr(request, "num_stale_output_tokens", 0) and request.drop_stale_output)
