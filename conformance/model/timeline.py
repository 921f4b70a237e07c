"""A counterexample as a timeline, for people who have never seen TLA+: blocks × time, with plain sentences for each step.

Requests are called A, B, C as they arrive, also where one has the id of another. Steps that change nothing that one could see
are left out. The result is what `kvledger trace show` reads (`from_json` in `impl/kvledger/cli/timeline.py`).
"""

from collections.abc import Iterable, Iterator
from typing import Any

from conformance.model.story import WORDS, items, transfers
from conformance.tla.value import entries

State = dict[str, Any]
Held = tuple[str, str, str, str, int]
"""What is so, of which row, for whom, by what, on which rank: as `Held` there."""

QUIET = {"Arrive", "RankAccept", "RankForward", "TakeReports", "Poll", "UpdateFromOutput", "EmptyStep", "BecomeCalm"}
"""Actions that are no step of the timeline unless something is held, lost or written by them."""
ENDS = {
    "Preempt": "is preempted and loses", "PreemptForSpace": "is preempted and loses",
    "Abort": "is aborted and gives back", "Finish": "is finished and gives back",
}  # fmt: skip
KINDS = {"Preempt": "preempted", "PreemptForSpace": "preempted", "Reset": "reset", "DmaFail": "failed"}
NOTHING, JUNK = ("none", 0), ("junk", 0)


def draw(steps: Iterable[tuple[str, State]], broken: str, title: str, about: str) -> dict[str, Any]:
    """The timeline of a counterexample of the property `broken`. `steps`: (action, state) from the initial state on."""
    (_, old), *rest = steps
    names, told = _Names(), list[dict[str, Any]]()
    held: list[Held] = []
    for action, new in rest:
        names.learn(old, new)
        before, held = held, [*_tables(names, new), *_jobs(names, new), *_objects(names, new)]
        said = [*_requests(names, action, old, new), *_transfers(names, old, new), *_bytes(names, old, new)]
        if said or held != before or action not in QUIET or new is rest[-1][1]:
            actor = WORDS["by"].get(action, "scheduler").capitalize()
            words = " ".join(dict.fromkeys(said)) or f"{actor}: {WORDS['told'].get(action, action)}."
            told.append({"said": words, "kind": KINDS.get(action, ""), "held": held})
        old = new
    told[-1]["kind"] = "broken"
    told[-1]["said"] += f" So {WORDS['broken'][broken]}: {broken} is broken."
    return {"title": title, "about": about, "ranks": len(entries(old["rankJob"])), "steps": told}


class _Names:
    """What requests are called, and whose jobs and bytes are which."""

    def __init__(self) -> None:
        self.request: dict[int, str] = {}
        self.job: dict[int, str] = {}
        self._prompts: dict[str, tuple[str, int]] = {}
        self._arrived = 0

    def learn(self, old: State, new: State) -> None:
        before = entries(old["status"])
        for r, status in entries(new["status"]).items():
            if before[r] == "none" and status != "none":
                self.request[r] = chr(ord("A") + self._arrived)
                self._arrived += 1
                for i, block_hash in entries(entries(new["prompt"])[r]).items():
                    self._prompts.setdefault(block_hash, (self.request[r], i))
        for j, job in entries(new["job"]).items():
            if job["kind"] != "none":
                self.job.setdefault(j, self.request[job["request"]])

    def transfer(self, j: int, state: State) -> str:
        """What a job is called."""
        return f"{'copy' if entries(state['job'])[j]['kind'] == 'store' else 'load'} for {self.job[j]}"

    def whose(self, content: tuple[str, int]) -> str:
        """The request whose bytes these are."""
        return "nobody" if content == JUNK else self._prompts.get(content[0], (content[0], 0))[0]

    def bytes(self, content: tuple[str, int]) -> str:
        """What lies in a block, or under a key."""
        return "wrong bytes" if content == JUNK else f"the bytes of {self.whose(content)}"

    def key(self, key: tuple[str, int]) -> str:
        """An object's key in words."""
        name, index = self._prompts.get(key[0], (key[0], 1))
        return f"key of {name}" + (f", block {index}" if index > 1 else "") + (f", weights {key[1]}" if key[1] else "")


# -- what is held in a state


def _blocks(table: Any) -> dict[int, int]:
    """A block table: index by block."""
    return {b: i for i, b in entries(table).items() if b}


def _tables(names: _Names, state: State) -> Iterator[Held]:
    for r, table in entries(state["blockTable"]).items():
        for b in _blocks(table):
            yield "owned", f"block {b}", names.request[r], "", 0


def _jobs(names: _Names, state: State) -> Iterator[Held]:
    for j, entry in entries(state["ledger"]).items():
        for b in sorted(entry["held"]):
            yield "pinned", f"block {b}", names.job[j], f"job {j}", 0
    for k, j, b, block_hash, what in _uses(state):
        yield what, f"block {b}", names.job[j], f"job {j}", k - 1
        if what != "sends" and not _safe(state, j, b, block_hash):
            yield "unsafe", f"block {b}", names.job[j], f"job {j}", k - 1


def _uses(state: State) -> Iterator[tuple[int, int, int, str, str]]:
    """Rank, job, block, hash, and what the job does to the block there, or has yet to do."""
    jobs, live = entries(state["job"]), {j for j, entry in entries(state["ledger"]).items() if entry["state"] == "live"}
    for k, lives in entries(state["rankJob"]).items():
        for j, life in entries(lives).items():
            for i, b, block_hash in items(jobs[j]):
                if (k, j, i) in transfers(state["dma"]):
                    does = "reads" if jobs[j]["kind"] == "store" else "writes"
                    yield k, j, b, block_hash, does if entries(life["slot"])[i] == NOTHING else "sends"
                elif j in live and life["state"] in ("none", "held", "queued"):
                    yield k, j, b, block_hash, "queued"


def _safe(state: State, j: int, b: int, block_hash: str) -> bool:
    """Whether a block is held for what a job does to it: by the job, or by a request to which it means the same."""
    prompts = entries(state["prompt"])
    owners = [(r, _blocks(table)[b]) for r, table in entries(state["blockTable"]).items() if b in _blocks(table)]
    same = [entries(prompts[r])[i] == block_hash for r, i in owners]
    return all(same) and (bool(same) or b in entries(state["ledger"])[j]["held"])


def _objects(names: _Names, state: State) -> Iterator[Held]:
    shards = entries(state["store"])
    for k, objects in shards.items():
        for key, content in entries(objects).items():
            if content != NOTHING:
                row = f"store: {names.key(key)}" + (f", rank {k - 1}" if len(shards) > 1 else "")
                yield "stored", row, names.whose(content), "", 0
                if content != key:
                    yield "unsafe", row, names.whose(content), "", 0


# -- what a step does, in words


def _requests(names: _Names, action: str, old: State, new: State) -> Iterator[str]:
    waiting = {
        b: f"{names.transfer(j, new)} has yet to {'read' if entries(new['job'])[j]['kind'] == 'store' else 'fill'}"
        for _, j, b, block_hash, what in _uses(new)
        if what != "sends" and not _safe(new, j, b, block_hash)
    }
    for r, table in entries(new["blockTable"]).items():
        before, now = _blocks(entries(old["blockTable"])[r]), _blocks(table)
        for b in before.keys() - now.keys():
            yield f"Request {names.request[r]} {ENDS.get(action, 'gives back')} block {b}."
            if b in waiting:
                yield f"The {waiting[b]} it."
        for b in now.keys() - before.keys():
            late = f", which the {waiting[b]}" if b in waiting else ""
            yield f"Request {names.request[r]} gets block {b}{late}."


def _transfers(names: _Names, old: State, new: State) -> Iterator[str]:
    for j, job in entries(new["job"]).items():
        if job["kind"] != "none" and entries(old["job"])[j]["kind"] == "none":
            yield f"Its bytes are to be copied {'to' if job['kind'] == 'store' else 'from'} the store."
    for k, j, i in transfers(new["dma"] - old["dma"]):
        job = entries(new["job"])[j]
        (b,) = (b for at, b, _ in items(job) if at == i)
        does = f"reads block {b}" if job["kind"] == "store" else f"begins to fill block {b}"
        holds = entries(entries(new["memory"])[k])[b]
        wrong = job["kind"] == "store" and names.whose(holds) != names.job[j]
        late = f", which now holds {names.bytes(holds)}" if wrong else ""
        yield f"The {names.transfer(j, new)} {does}{late}."


def _bytes(names: _Names, old: State, new: State) -> Iterator[str]:
    for k, cells in entries(new["memory"]).items():
        for b, content in entries(cells).items():
            was = entries(entries(old["memory"])[k])[b]
            if was != content:
                instead = "" if was == JUNK else f" instead of those of {names.whose(was)}"
                yield f"Block {b} now holds {names.bytes(content)}{instead}."
    for objects, before in zip(entries(new["store"]).values(), entries(old["store"]).values(), strict=True):
        for key, content in entries(objects).items():
            if content not in (entries(before)[key], NOTHING):
                yield f"The store keeps {names.bytes(content)} under the {names.key(key)}."
