"""A difference between the connector and the model, as a sentence.

Each side is put into *claims*, such as "pin {} for job 1" with "blocks 1 and 2" for the gap. A claim in which the sides
differ becomes the sentence. Ranks and block indices count from 0 in the code, and from 1 here, as in a trace (`story.py`).
"""

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from conformance.model.story import contents
from conformance.refinement.world import NO_STORE
from kvledger.cli.units import count

if TYPE_CHECKING:
    from conformance.refinement.state import View

type Claims = Mapping[str, str | Claims]
"""A claim begins with the infinitive of its verb. It maps to the words for its gap, or else to the claims that depend on it."""

PLURALS = {"index": "indices", "hash": "hashes"}


def contrast(claim: str, code: str | None, model: str | None) -> str:
    """The sentence for one claim, from each side's words for the gap. A side that does not make the claim has None."""
    verb, _, rest = claim.partition(" ")
    does = "has" if verb == "have" else f"{verb}s"
    before, _, after = rest.partition("{}")
    if code is None:
        return f"the connector does not {verb} {before}{model}{after}, but the model does"
    other = "does not" if model is None else f"{does} {before}{model}"
    return f"the connector {does} {before}{code}{after}, but the model {other}"


# -- values


def listed(things: Iterable[object], last: str = "and") -> str:
    """Such as "1, 2 and 3"; empty for no things."""
    words = [*map(str, things)]
    return f"{', '.join(words[:-1])} {last} {words[-1]}" if len(words) > 1 else "".join(words)


def named(noun: str, things: Iterable[Any]) -> str:
    """Such as "no job", "job 1" or "jobs 1 and 2". A set is sorted, and anything else keeps its order."""
    ordered = sorted(things) if isinstance(things, set | frozenset) else list(things)
    if not ordered:
        return f"no {noun}"
    return f"{PLURALS.get(noun, f'{noun}s') if len(ordered) > 1 else noun} {listed(ordered)}"


def rank(k: int) -> str:
    """A rank, given by its number in the code."""
    return _from_1("rank", [k])


def indices(places: Iterable[int]) -> str:
    """Block indices of a request, given by their numbers in the code."""
    return _from_1("index", places)


def _from_1(noun: str, numbers: Iterable[int]) -> str:
    return named(noun, [n + 1 for n in (sorted(numbers) if isinstance(numbers, set | frozenset) else numbers)])


def content(found: tuple[str, int] | None) -> str:
    """What a block or an object holds."""
    return contents(found or ("none", 0))


def key(shard: int, name: bytes, epoch: str = "") -> str:
    """The key of an object, given by its parts."""
    return f"key {_letter(name)}{f' of epoch {epoch}' if epoch else ''} in {_from_1('shard', [shard])}"


def _letter(name: bytes) -> str:
    return name.decode(errors="backslashreplace")


def reports(made: Iterable[tuple[int, Sequence[int]]]) -> str:
    """Reports, each given by its job and the model's `bad`."""
    return listed(f"a report of job {j} {_outcome(bad)}" for j, bad in made) or "no report"


def _outcome(bad: Sequence[int]) -> str:
    """The indices in `bad` are the model's, so they count from 1 already."""
    away = "the store was away, and " if NO_STORE in bad else ""
    return f"({away}{named('index', [i for i in bad if i != NO_STORE])} failed)"


# -- the fields of a `View`


def _of_jobs[T](table: Mapping[int, T], claims: Callable[[int, T], Claims]) -> Claims:
    return {f"have job {j} open": claims(j, entry) for j, entry in table.items()}


def _of_ranks(rows: Sequence[Iterable[int]], claim: str, say: Callable[[int, int], str] = lambda _k, _j: "") -> Claims:
    return {claim.format("{}", job=j, rank=rank(k)): say(k, j) for k, row in enumerate(rows) for j in sorted(row)}


def _who_copied(view: "View") -> Claims:
    done = {j: "copied" if kind == "store" else "abandoned" for j, (kind, *_) in view.jobs.items()}
    return _of_jobs(
        view.who_copied,
        lambda j, who: {f"count {{}} as having {done.get(j, 'copied or abandoned')} job {j}": _from_1("rank", who)},
    )


def _job(j: int, job: tuple[Any, ...]) -> Claims:
    kind, blocks, hashes, places, is_current = job
    return {
        f"take job {j} for {{}}": f"a {kind}",
        f"put {{}} into job {j}": named("block", blocks),
        f"name {{}} in job {j}": named("hash", map(_letter, hashes)),
        f"store {{}} of the request with job {j}": indices(places),
        f"ascribe job {j} to {{}}": "its request's current generation" if is_current else "an old generation",
    }


def _tracker(request: str, tracker: tuple[Any, ...]) -> Claims:
    *frontier, to_store, attempts, load = tracker  # the coarser eye sees no frontier
    failures = listed(f"{count(n, 'failed store')} of {indices([i])}" for i, n in sorted(attempts.items()))
    return {
        **{f"have {{}} of request {request} behind the frontier": count(n, "block") for n in frontier},
        f"have {{}} of request {request} left to {'retry' if frontier else 'store'}": indices(to_store),
        f"count {{}} for request {request}": failures or "no failed store",
        f"have {{}} for request {request}": "no unsettled load" if load == "none" else f"a {load} load",
    }


def _steps(view: "View") -> Claims:
    jobs = {f"send {{}} with step {s} in flight": named("job", one) for s, one in enumerate(view.jobs_of_steps, 1)}
    return {"have {} in flight": count(len(jobs), "step"), **jobs}


FIELDS: dict[str, Callable[["View"], Claims]] = {
    "references": lambda view: {
        f"count {{}} to block {b}": count(n, "reference") for b, n in enumerate(view.references, 1)
    },
    "next_job": lambda view: {"have emitted {}": count(view.next_job - 1, "job")},
    "open_jobs_and_who_reported": lambda view: _of_jobs(
        view.open_jobs_and_who_reported, lambda j, who: {f"count {{}} as having reported job {j}": _from_1("rank", who)}
    ),
    "who_copied": _who_copied,
    "jobs": lambda view: _of_jobs(view.jobs, _job),
    "pins": lambda view: _of_jobs(view.pins, lambda j, held: {f"pin {{}} for job {j}": named("block", held)}),
    "known_stored": lambda view: {f"count hash {h} as stored": "" for h in sorted(view.known_stored)},
    "mute": lambda view: {"count the engine as {}": "mute" if view.mute else "free to store"},
    "trackers": lambda view: {f"track request {r}": _tracker(r, tracker) for r, tracker in view.trackers.items()},
    "requests_whose_hit_failed": lambda view: {
        f"count the hit of request {r} as failed": "" for r in sorted(view.requests_whose_hit_failed)
    },
    "jobs_of_steps": _steps,
    "found_by_a_lookup": lambda view: {
        f"find {{}} under {key(k, h.encode())}": content(found) for (k, h), found in view.found_by_a_lookup.items()
    },
    "held_by_ranks": lambda view: _of_ranks(view.held_by_ranks, "hold job {job} on {rank} until its verdict"),
    "jobs_of_ranks": lambda view: _of_ranks(
        view.jobs_of_ranks, "have job {job} {} on {rank}", lambda k, j: view.jobs_of_ranks[k][j]
    ),
    "unread_reports": lambda view: _of_ranks(
        view.unread_reports,
        "have a report of job {job} {} ready on {rank}",
        lambda k, j: _outcome(view.unread_reports[k][j]),
    ),
    "untold_copies": lambda view: _of_ranks(view.untold_copies, "have word ready on {rank} that job {job} is copied"),
}
"""The claims of each field."""


def of_views(code: "View", model: "View") -> list[str]:
    """A sentence for the first difference in each field. Several fields may say the same, and that is told once."""
    sentences = []
    for name in (field.name for field in dataclasses.fields(model)):
        if (mine := getattr(code, name)) != getattr(model, name):
            # Words may draw on a second field. Both sides take that from the model, so that their claims match.
            told = _contrasts(FIELDS[name](dataclasses.replace(model, **{name: mine})), FIELDS[name](model))
            sentences.append(next(told, f"the connector and the model differ in the field {name}"))
    return list(dict.fromkeys(sentences))


def _contrasts(code: Claims, model: Claims) -> Iterator[str]:
    for claim in {**code, **model}:
        mine, theirs = code.get(claim), model.get(claim)
        if isinstance(mine, Mapping) and isinstance(theirs, Mapping):
            yield from _contrasts(mine, theirs)
        elif mine != theirs:
            yield contrast(claim, *("" if isinstance(side, Mapping) else side for side in (mine, theirs)))


# -- marks and answers


def of_mark(block: int, code: str, model: str, fitting: Sequence[str]) -> str:
    """The sentence for a mark that is not among the `fitting` ones. These are not always the model's own."""
    wanted = listed(map(_marked, fitting), "or")
    other = f" has it {wanted}" if fitting == (model,) else f"'s mark ({model}) needs it {wanted} here"
    return f"the connector has block {block} {_marked(code)}, but the model{other}"


def _marked(status: str) -> str:
    return "unmarked" if status == "none" else f"marked as {status}"


def of_answer(hook: str, *, model: bool) -> str:
    """The sentence for a hook that answers the opposite of the model."""
    return contrast(f"answer {{}} to {hook}", *(("no", "yes") if model else ("yes", "no")))
