"""Event traces (`trace_dir`) as files, and as the TLA+ module `TraceData` that `Trace.tla` walks."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvledger.errors import NotATraceError
from kvledger.observe import trace

FIELDS: dict[str, tuple[str, ...]] = {
    "BeginGeneration": ("req", "gen", "table", "hashes", "external"),
    "EndGeneration": ("req", "gen", "why"),
    "EndRequest": ("req",),
    "EmitLoad": ("req", "gen", "job", "blocks", "names", "sync"),
    "EmitStore": ("req", "gen", "job", "blocks", "names", "storable", "table", "hashes", "frontier", "retry"),
    "ApplyCopied": ("job", "rank"),
    "ApplyAbandoned": ("job", "rank"),
    "ApplyReport": ("job", "rank", "result", "bad", "retry"),
    "Release": ("job", "blocks"),
    "Forget": ("names",),
    "Reset": ("loading",),
}
DEFAULTS: dict[str, Any] = {"blocks": [], "names": [], "retry": [], "sync": False}
REQUESTS, HASHES, COUNTED_FROM_0 = ("loading",), ("names", "hashes"), ("retry", "bad")

Event = dict[str, Any]


@dataclass(frozen=True)
class EventTrace:
    """One engine process."""

    path: Path
    header: Event
    events: list[Event]


def read(path: Path) -> EventTrace:
    """A trace, plain or gzipped.

    Raises:
        NotATraceError: see `trace.read`; or a field is missing.
    """
    header, *events = trace.read(path)
    for event in events:
        missing = set(FIELDS.get(event["action"], ())) - event.keys() - DEFAULTS.keys()
        if missing:
            raise NotATraceError(path, f"event {event['seq']} ({event['action']}) lacks {sorted(missing)}")
    return EventTrace(path, header, events)


@dataclass
class Module:
    """The generated module of traces that share their constants; requests and hashes become small numbers."""

    traces: Sequence[EventTrace]
    requests: dict[str, int] = field(default_factory=dict)
    hashes: dict[str, str] = field(default_factory=dict)
    events: dict[str, int] = field(default_factory=dict)

    def text(self) -> str:
        traces = [[self._number(e) for e in r.events] for r in self.traces]
        every = [e for r in self.traces for e in r.events]
        header = self.traces[0].header
        emitted = [
            sum(e.get("job") is not None for e in r.events if e["action"].startswith("Emit")) for r in self.traces
        ]
        longest = max([1, *(len(e.get(k, ())) for e in every for k in ("table", "hashes", "blocks"))])
        facts = {
            "NumReqs": max(1, len(self.requests)),
            "NumBlocks": header["blocks"],
            "NumRanks": header["ranks"],
            "NumJobs": max(emitted) + 1,
            "NumResets": max(sum(e["action"] == "Reset" for e in r.events) for r in self.traces),
            "PinBudget": header["max_pinned"],
            "Retries": header["max_attempts"] - 1,
            "MaxIdx": longest + 1,
            "Events": "<<\n  " + ",\n  ".join(self.events) + ">>",
            "Traces": "<<\n  " + ",\n  ".join(map(_tla, traces)) + ">>",
        }
        lines = [f"{name} == {value}" for name, value in facts.items()]
        return "\n".join(["---- MODULE TraceData ----", "EXTENDS Naturals", *lines, "====", ""])

    def _number(self, event: Event) -> int:
        return self.events.setdefault(self._record(event), len(self.events) + 1)

    def _record(self, event: Event) -> str:
        values = {k: self._value(event, k) for k in FIELDS.get(event["action"], ())}
        return "[" + ", ".join(f"{k} |-> {_tla(v)}" for k, v in {"action": event["action"], **values}.items()) + "]"

    def _value(self, event: Event, key: str) -> Any:
        value: Any = event.get(key, DEFAULTS.get(key))
        if key == "req":
            return self._request(value)
        if key in REQUESTS:
            return [self._request(name) for name in value]
        if key in HASHES:
            return [self.hashes.setdefault(h, f"h{len(self.hashes) + 1}") for h in value]
        if key in COUNTED_FROM_0:  # the model counts block indices and positions from 1
            return [i + 1 for i in value]
        return value

    def _request(self, name: str) -> int:
        return self.requests.setdefault(name, len(self.requests) + 1)


def _tla(value: Any) -> str:
    if value is None:
        return "0"
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, list):
        return "<<" + ",".join(map(_tla, value)) + ">>"
    return str(int(value))
