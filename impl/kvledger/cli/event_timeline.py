# ruff: noqa: N802 - methods have the names of the events
"""An event trace (`trace_dir`) as a timeline: what each event of `observe/trace.py` does to blocks, and says in plain words."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvledger.cli.timeline import Held, Timeline
from kvledger.errors import NotATraceError
from kvledger.observe import trace

Event = dict[str, Any]
MOST = 200_000
"""Events that a page shows. It opens within seconds then; beyond that, browsers run out of breath and of memory."""
RESULTS = {
    "DONE": "done", "REFUSED": "the store had no space", "FAILED": "failed", "DROPPED": "never started",
    "INDETERMINATE": "given up midway", "UNAVAILABLE": "the store did not answer",
}  # fmt: skip
"""How `protocol.Result` is told."""


def read(path: Path) -> Timeline:
    """The timeline of an event trace.

    Raises:
        NotATraceError: see `observe.trace.read`; or an event has not the fields that it should.
    """
    header, *recorded = trace.read(path)
    events = recorded[:MOST]
    left = f", the first of {len(recorded)}" if len(recorded) > MOST else ""
    missing = {"ranks", "blocks", "block_size"} - header.keys()
    if missing:
        raise NotATraceError(path, f"its first line lacks {', '.join(sorted(missing))}; copy the whole file")
    size = f"{header['blocks']} blocks of {header['block_size']} tokens, {_count(header['ranks'], 'rank')}"
    line = Timeline(
        path.name, f"recorded from an engine: {_count(len(events), 'event')}{left}, {size}", header["ranks"]
    )
    reader = _Reader(line)
    for event in events:
        try:
            getattr(reader, event["action"])(event)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            what = f"event {event['seq']} is not as observe/trace.py writes it ({type(error).__name__}: {error}); record again"
            raise NotATraceError(path, what) from error
    return line


def judge(line: Timeline, path: Path, verdicts: Path) -> None:
    """Put TLC's verdict on the event trace into its timeline: `./dev trace check --json` wrote it.

    Raises:
        NotATraceError: there is none on this event trace.
    """
    try:
        (said,) = (row for row in json.loads(verdicts.read_text())["traces"] if Path(row["file"]).name == path.name)
        if not said["accepted"]:
            at = min(said["at"], len(line.steps) - 1)  # a long event trace is drawn in part
            line.add(
                f"Not as the model allows at event {said['at'] + 1} (rule {', '.join(said['broken'])}).", "broken", at
            )
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise NotATraceError(
            verdicts, f"no verdict on {path.name}; ./dev trace check {path} --json FILE writes one"
        ) from error


@dataclass
class _Job:
    """A transfer. `names`: hashes of the blocks that it uses; `uses`: what it does to them on each rank."""

    req: str
    gen: int
    alone: bool
    """Whether the blocks are nobody else's under any hash: the targets of a load (in older traces not of one within a step)."""
    names: dict[int, str]
    uses: dict[int, list[Held]]
    pins: list[Held] = field(default_factory=list)
    unsafe: list[Held] = field(default_factory=list)


class _Reader:
    """Takes event after event; one method for each, with its name."""

    def __init__(self, line: Timeline) -> None:
        self._line = line
        self._tables: dict[str, dict[int, Held]] = {}
        self._jobs: dict[int, _Job] = {}
        self._used: dict[int, int] = {}
        """By block: the job that reads or fills it."""

    # -- requests ----------------------------------------------------------

    def BeginGeneration(self, event: Event) -> None:
        load = f", to load {event['external']} tokens" if event["external"] else ""
        self._own(event, f"{event['req']} is admitted with {_blocks(event['table'])}{load}.")

    def EndGeneration(self, event: Event) -> None:
        lost = _count(len(self._tables.get(event["req"], ())), "block")
        if event["why"] == "preempted":
            self._line.step(f"{event['req']} is preempted and loses its {lost}.", "preempted")
        else:
            self._line.step(f"{event['req']} is over and gives back its {lost}.")
        self._line.end(self._tables.pop(event["req"], {}).values())

    def EndRequest(self, event: Event) -> None:
        self._line.step(f"{event['req']} ends while it waits.")

    def _own(self, event: Event, said: str) -> None:
        """The request has this block table from now on, and no other."""
        req, gen = event["req"], event["gen"]
        table = dict.fromkeys(event["table"])
        table.pop(0, None)  # a window has slid out of a block
        before = self._tables.get(req, {})
        new = {b: Held("owned", _row(b), req, f"generation {gen}") for b in table if b not in before}
        names = dict(zip(event["table"], event["hashes"], strict=False)) if new else {}
        taken = [b for b in new if self._clashes(b, names.get(b, ""), gen)]
        if taken:
            jobs = ", ".join(dict.fromkeys(f"job {self._used[b]} of {self._jobs[self._used[b]].req}" for b in taken))
            said = f"Not safe: {_blocks(taken)} still in use by {jobs} (rule PinnedNotFreed). {said}"
        self._line.step(said, "broken" if taken else "")
        self._line.end(held for b, held in before.items() if b not in table)
        self._line.begin(new.values())
        self._tables[req] = {b: held for b, held in before.items() if b in table} | new
        for b in taken:
            job = self._jobs[self._used[b]]
            job.unsafe.append(Held("unsafe", _row(b), req, f"job {self._used[b]}"))
            self._line.begin(job.unsafe)

    def _clashes(self, block: int, name: str, gen: int) -> bool:
        """The rule PinnedNotFreed of spec/tools/Trace.tla: what a job uses is in no other table under another hash."""
        job = self._jobs.get(self._used.get(block, 0))
        return job is not None and (job.gen != gen if job.alone else job.names[block] != name)

    # -- jobs --------------------------------------------------------------

    def EmitLoad(self, event: Event) -> None:
        self._line.step(f"job {event['job']} is to load {_blocks(event['blocks'])} for {event['req']}.")
        self._emit(event, "writes", alone=not event.get("sync"))

    def EmitStore(self, event: Event) -> None:
        if event["job"] is None:
            self._own(event, f"{event['req']} computes; nothing of it is to be stored now.")
            return
        self._own(event, f"job {event['job']} is to save {_blocks(event['blocks'])} of {event['req']}.")
        job = self._emit(event, "reads", alone=False)
        job.pins = [Held("pinned", _row(b), job.req, f"job {event['job']}") for b in event["blocks"]]
        self._line.begin(job.pins)

    def _emit(self, event: Event, what: str, *, alone: bool) -> _Job:
        number, req, blocks = event["job"], event["req"], event["blocks"]
        uses = {
            rank: [Held(what, _row(b), req, f"job {number}", rank) for b in blocks] for rank in range(self._line.ranks)
        }
        names = dict(zip(blocks, event["names"], strict=True))
        self._jobs[number] = job = _Job(req, event["gen"], alone, names, uses)
        self._used.update(dict.fromkeys(blocks, number))
        for held in uses.values():
            self._line.begin(held)
        return job

    def ApplyCopied(self, event: Event) -> None:
        self._line.step(f"rank {event['rank']} has copied the blocks of job {event['job']} and sends the copy.")
        job = self._jobs[event["job"]]
        before = job.uses[event["rank"]]
        job.uses[event["rank"]] = [held._replace(what="sends") for held in before]
        self._line.end(before)
        self._line.begin(job.uses[event["rank"]])

    def ApplyAbandoned(self, event: Event) -> None:
        job = self._jobs[event["job"]]
        said = f"rank {event['rank']} abandons job {event['job']}, which keeps {_blocks(job.names)} reserved."
        self._line.step(said, "failed")
        self._line.end(self._tables.pop(job.req, {}).values())
        job.pins = [Held("pinned", _row(b), job.req, f"job {event['job']}") for b in job.names]
        self._line.begin(job.pins)

    def ApplyReport(self, event: Event) -> None:
        job, rank, bad, result = event["job"], event["rank"], len(event["bad"]), str(event["result"])
        well = result == "DONE"
        said = RESULTS.get(result, result) + ("" if well else f", {_count(bad, 'block')} not transferred")
        self._line.step(f"rank {rank} reports job {job}: {said}.", "" if well else "failed")
        self._line.end(self._jobs[job].uses.pop(rank))
        if not self._jobs[job].uses and not self._jobs[job].pins:
            self._over(job)

    def Release(self, event: Event) -> None:
        self._line.step(f"job {event['job']} keeps {_blocks(event['blocks'])} no longer.")
        job = self._jobs[event["job"]]
        self._line.end(job.pins)
        self._over(event["job"])

    def _over(self, number: int) -> None:
        """The job uses no block any more."""
        job = self._jobs[number]
        self._line.end(job.unsafe)
        for block in job.names:
            if self._used.get(block) == number:
                del self._used[block]

    # -- the rest ----------------------------------------------------------

    def Forget(self, event: Event) -> None:
        self._line.step(f"{_count(len(event['names']), 'block')} looked for, not in the store.")

    def EvictTainted(self, event: Event) -> None:
        self._line.step(
            f"{_blocks(event['blocks'])} of {event['req']} leave the local prefix cache: job {event['job']} failed."
        )

    def Reset(self, event: Event) -> None:
        self._line.step("reset: nothing that was stored before is served from now on.", "reset")
        for req in self._tables.keys() - set(event["loading"]):
            self._line.end(self._tables.pop(req).values())


def _row(block: int) -> str:
    return f"block {block}"


def _count(number: int, what: str) -> str:
    return f"{number} {what}" if number == 1 else f"{number} {what}s"


def _blocks(numbers: Iterable[int]) -> str:
    """Block numbers in words, runs of them as ranges."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    shown = ", ".join(str(a) if a == b else f"{a}–{b}" for a, b in runs)
    return f"{'block' if len(runs) == 1 and runs[0][0] == runs[0][1] else 'blocks'} {shown or 'none'}"
