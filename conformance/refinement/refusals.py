"""The refusal sweep: at a state, everything that the model forbids there is tried; each must be refused and change nothing."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

from conformance.refinement import words
from conformance.refinement.adapter import LedgerAdapter
from conformance.refinement.state import answers, differences
from conformance.refinement.world import BLOCK_SIZE, Divergence, State
from kvledger.errors import ProtocolError
from kvledger.protocol import Job, Kind, RankLedger, Report, Result

Attempt = tuple[str, Callable[[], Any]]


def sweep(adapter: LedgerAdapter, state: State) -> int:
    """Returns how many attempts were refused.

    Raises:
        Divergence: something forbidden went through, or an answer to core is not the model's.
    """
    tried = 0
    for name, attempt in _forbidden(adapter, state):
        tried += 1
        if not _refused(attempt):
            raise Divergence(f"the connector allows {name}, but the model forbids it")
    wrong = [*differences(adapter, state), *answers(adapter, state)]
    if wrong:
        raise Divergence(f"after the refusals, {wrong[0]}")
    return tried


def _refused(attempt: Callable[[], Any]) -> bool:
    """Refused: an error of the protocol, or the documented answer that nothing was done."""
    try:
        return attempt() is False
    except ProtocolError:
        return True


def _forbidden(adapter: LedgerAdapter, state: State) -> Iterator[Attempt]:
    names = [words.rank(k) for k in range(adapter.ranks)]
    for j, job in adapter.jobs.items():
        for k, rank in enumerate(adapter.rank):
            yield from _on_rank(adapter, state["rankJob"][k][j - 1]["state"], job, names[k], rank)
            yield from _report(adapter, state["ledger"][j - 1], job, k, names[k])
        yield from _pins(adapter, state["ledger"][j - 1], job)
    for r, tracker in enumerate(state["tracker"], 1):
        yield from _emit(adapter, str(r), tracker)
        if state["status"][r - 1] != "none":
            yield from _hits(adapter, str(r), state)


def _on_rank(adapter: LedgerAdapter, life: str, job: Job, where: str, rank: RankLedger) -> Iterator[Attempt]:
    j, now = job.job_id, adapter.now
    forbidden: list[Attempt] = []
    if life != "none":
        forbidden.append(("an acceptance", lambda: rank.accept(job)))
    if life not in ("none", "held", "refused", "queued"):
        forbidden.append(("a drop", lambda: rank.drop(job)))
    if life != "queued":
        forbidden += [("a cancellation", lambda: rank.cancel(j)), ("a start", lambda: rank.start_job(j, now))]
    if life != "held":
        forbidden += [("a refusal", lambda: rank.apply_verdicts((), [j]) != [])]
        forbidden += [("a confirmation", lambda: rank.apply_verdicts([j], ()) != [])]
    if life not in ("running", "quarantined") or job.kind is Kind.STORE:
        forbidden += [("an abandonment", lambda: rank.abandon(j))]
    if life != "running":
        forbidden += [
            ("a finished copy", lambda: rank.copied(j)),
            ("a quarantine", lambda: rank.quarantine(j, (), now)),
        ]
    if life not in ("running", "copied", "sending"):
        forbidden += [
            ("a finish", lambda: rank.finish(j, Result.DONE)),
            ("a continuation", lambda: rank.proceed(j, now)),
            ("the giving up", lambda: rank.give_up(j)),
        ]
    for name, attempt in forbidden:
        yield f"{name} of job {j} on {where}, where the job's state is {life}", attempt
    if life in ("running", "copied", "sending", "quarantined"):
        yield f"an expiry of job {j} on {where} before its bound", lambda: rank.expire(now) != []


def _report(adapter: LedgerAdapter, entry: State, job: Job, k: int, sender: str) -> Iterator[Attempt]:
    j = job.job_id
    report = functools.partial(Report, job_id=j, ranks=(k,))
    wrong = [("a rank that does not exist", "", report(ranks=(adapter.ranks,), result=Result.DONE))]
    if entry["state"] != "live" or k + 1 in entry["reported"]:
        wrong.append((sender, " that nobody waits for", report(result=Result.DONE)))
    else:
        wrong += [
            (sender, " that tells of a failure and names no bad block", report(result=Result.FAILED)),
            (sender, " that tells of a success and names a bad block", report(result=Result.DONE, bad=(0,))),
            (sender, " that names a block beyond the job", report(result=Result.FAILED, bad=(len(job.block_ids),))),
        ]
    for who, flaw, made in wrong:
        attempt = functools.partial(adapter.ledger.apply_report, made, adapter.now)
        yield f"a report of job {j} from {who}{flaw}", attempt


def _pins(adapter: LedgerAdapter, entry: State, job: Job) -> Iterator[Attempt]:
    if entry["state"] == "live" and entry["held"] and job.kind is Kind.STORE:
        yield f"a second pin for job {job.job_id}", lambda: adapter.pins.pin(job.job_id, job.block_ids)
    else:
        yield f"a release of job {job.job_id}", lambda: adapter.pins.unpin(job.job_id)


def _emit(adapter: LedgerAdapter, request: str, tracker: State) -> Iterator[Attempt]:
    ledger, now = adapter.ledger, adapter.now
    yield (
        f"a store for request {request} beyond its blocks",
        lambda: ledger.emit_store(request, 9, [0], [b"a"], now=now),
    )
    if tracker["generation"] == 0 or tracker["load"] in ("pending", "tainted"):
        yield f"a load for request {request}", lambda: ledger.emit_load(request, [0], [b"a"], now=now)
    if tracker["generation"] and tracker["load"] in ("pending", "tainted"):
        yield (
            f"a store for request {request} on a load that is {tracker['load']}",
            lambda: ledger.emit_store(request, 1, [0], [b"?"], now=now) is not None,
        )


def _hits(adapter: LedgerAdapter, name: str, state: State) -> Iterator[Attempt]:
    request, r = adapter.requests[name], int(name) - 1
    if state["hitFailed"][r]:
        yield f"a hit for request {name}, whose load has failed", lambda: bool(adapter.side.match(request, 0)[0])
    generation = state["tracker"][r]["generation"]  # none after a refused reset: an admission would begin one
    asked = name in adapter.side.view().asked
    if generation and request.num_computed_tokens and not asked and state["status"][r] == "running":
        yield (
            f"request {name} to accept tokens that nobody has offered",
            lambda: adapter.side.admitted(request, BLOCK_SIZE),
        )
