"""A counterexample as a story: who did what, to which block, with which bytes."""

import textwrap
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from conformance.tla.value import Fun, entries, rows, state, variables

WORDS: dict[str, dict[str, str]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))


def items(job: Fun) -> list[tuple[int, int, str]]:
    """Index, block and hash of each item of a job, in order."""
    return rows(job["items"], "index", "block", "hash")


def transfers(moving: frozenset[Fun]) -> list[tuple[int, int, int]]:
    """Rank, job and index of each transfer, in order."""
    return rows(moving, "rank", "job", "index")


def contents(content: tuple[str, int]) -> str:
    name, epoch = content
    return {"junk": "WRONG BYTES", "none": "nothing"}.get(
        name, f"the bytes of {name}" + (f" (weights {epoch})" if epoch else "")
    )


def _items(job: Fun) -> str:
    return ", ".join(f"block {b} = {h}" for _, b, h in items(job))


def _table(table: Any) -> str:
    held = [b for _, b in sorted(entries(table).items()) if b]
    return f"[{' '.join(f'b{b}' for b in held)}]"


def _requests(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    before, after = entries(old["status"]), entries(new["status"])
    tables = entries(old["blockTable"]), entries(new["blockTable"])
    for r in after:
        words = []
        if before[r] != after[r]:
            words.append(f"{before[r]} -> {after[r]}")
            if before[r] == "none":
                words.append(f"prompt {' '.join(entries(entries(new['prompt'])[r]).values())}")
        if tables[0][r] != tables[1][r]:
            words.append(f"blocks {_table(tables[0][r])} -> {_table(tables[1][r])}")
        if (
            entries(old["currentGeneration"])[r] != entries(new["currentGeneration"])[r]
            and entries(new["currentGeneration"])[r]
        ):
            words.append(f"generation {entries(new['currentGeneration'])[r]}")
        if words:
            yield f"request {r}: {', '.join(words)}"


def _jobs(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for j, entry in entries(new["ledger"]).items():
        was, job = entries(old["ledger"])[j], entries(new["job"])[j]
        if was["state"] == "none" and entry["state"] == "live":
            pins = f", pins {{{', '.join(f'b{b}' for b in sorted(entry['held']))}}}" if job["kind"] == "store" else ""
            yield f"job {j} emitted: {job['kind']} {_items(job)} (request {job['request']}, generation {job['generation']}{pins})"
        elif was["state"] == "live" and entry["state"] == "done":
            freed = ", ".join(f"b{b}" for b in sorted(was["held"]))
            yield f"job {j} counts as over" + (f": pins on {freed} released" if freed else "")
        elif (missing := len(new["rankJob"]) - entry["reportCount"]) < 0 and was["reportCount"] != entry["reportCount"]:
            yield f"job {j} has counted too many reports: its counter is at {missing}, and its pins stay"
        elif was["reported"] != entry["reported"]:
            yield f"job {j} is reported by rank {', '.join(map(str, sorted(entry['reported'])))}, others to come"
        if entry["verdict"] not in ("none", was["verdict"]):
            yield f"job {j} is {entry['verdict']}"


def _trackers(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    if old["tracker"] != new["tracker"]:
        for r, t in entries(new["tracker"]).items():
            was = entries(old["tracker"])[r]
            if was["generation"] and not t["generation"]:
                yield f"the tracker of request {r} is gone"
            elif t["generation"] == was["generation"] and not t["retry"] <= was["retry"]:
                yield f"request {r}: blocks {sorted(t['retry'])} are to be stored again"
            elif t["generation"] == was["generation"] and t["load"] != was["load"]:
                yield f"request {r}: its load is {t['load']}"


def _ranks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for k, lives in entries(new["rankJob"]).items():
        for j, life in entries(lives).items():
            was = entries(entries(old["rankJob"])[k])[j]
            if was["state"] != life["state"]:
                bad = f", bad {sorted(life['bad'])}" if life["bad"] else ""
                yield f"rank {k}: job {j} {was['state']} -> {life['state']}{bad}"


def _bytes_move(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for k, j, i in transfers(new["dma"] - old["dma"]):
        yield f"rank {k}: bytes of job {j}, index {i} begin to move"
    for k, j, i in transfers(old["dma"] - new["dma"]):
        yield f"rank {k}: bytes of job {j}, index {i} move no more"
    for k, cells in entries(new["memory"]).items():
        for b, content in entries(cells).items():
            if entries(entries(old["memory"])[k])[b] != content:
                yield f"rank {k}: block {b} now holds {contents(content)}"
    for k, objects in entries(new["store"]).items():
        for key, content in entries(objects).items():
            if entries(entries(old["store"])[k])[key] != content:
                yield f"store, shard {k}: key {key[0]} now holds {contents(content)}"


def _blocks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for b, count in entries(new["refCount"]).items():
        was = entries(old["refCount"])[b]
        if was != count:
            yield f"block {b}: {was} -> {count} references" + (" (free)" if count == 0 else "")
    steps = entries(new["pipeline"])
    sent = [s for s, step in steps.items() if step["inFlight"] and not entries(old["pipeline"])[s]["inFlight"]]
    for s in sent:
        work = ", ".join(f"{h} into block {b}" for b, h in rows(steps[s]["writes"], "block", "hash")) or "nothing"
        jobs = ", ".join(map(str, sorted(steps[s]["jobs"]))) or "none"
        yield f"step sent to the ranks: computes {work}; jobs {jobs}"


NARRATORS = (_requests, _jobs, _trackers, _blocks, _ranks, _bytes_move)


def _changes(before: str, after: str) -> list[str]:
    """What differs between two printed states: in words for MooncakeStore, and as TLC prints it for another module."""
    old, new = state(before), state(after)
    if "status" in new:
        return [sentence for narrate in NARRATORS for sentence in narrate(old, new)]
    return [f"{name} = {shown}" for name, shown in sorted(variables(after).items()) if new[name] != old.get(name)]


def tell(trace: list[tuple[str, str]], violated: str) -> str:
    """The story of a counterexample. Each paragraph is one step: number, actor, action, then what changed."""
    lines = [f"How {violated} fails, in {len(trace)} states:"]
    before = ""
    for number, (action, text) in enumerate(trace, start=1):
        if action == "Initial":
            before = text
            lines.append(f"{number:3}  nothing has happened yet; every block is free")
            continue
        actor, told = WORDS["by"].get(action, "scheduler"), WORDS["told"].get(action, action)
        lines.append(f"{number:3}  {actor}: {told}  [{action}]")
        if not text or not before:
            continue
        for sentence in _changes(before, text):
            lines += textwrap.wrap(sentence, 116, initial_indent="       ", subsequent_indent="         ")
        before = text
    lines.append(f"     => {violated} does not hold here.")
    return "\n".join(lines)
