"""A timeline: who holds which block from event to event. One form for all who know it, and the page that draws it.

Those who know: `event_timeline.py` reads event traces of engines; the conformance suite and the model's runner write what they find
as JSON, in the form that `from_json` takes.
"""

import base64
import gzip
import html
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from kvledger.errors import NotATraceError

PAGE = Path(__file__).with_suffix(".html")
_IN_EVERY_PAGE = b'<script id="data" type="text/plain">H4sIAAAAAAA'
"""The start of a page's data: gzip's header without a time, in base64. The pages of earlier releases have it, too."""
WHATS = ("owned", "pinned", "queued", "reads", "writes", "sends", "stored", "unsafe")
"""What may be so of a row; the page draws each in its own way.

`owned`: a request has the block in its table. `pinned`: a job holds a reference on it. `queued`, `reads`, `writes`: a transfer
will use the block, reads it, fills it. `sends`: a transfer goes on from a copy. `stored`: whose bytes lie under a key.
`unsafe`: what should never be: a transfer uses a block that is free or another's, or wrong bytes lie under a key.
"""


class Held(NamedTuple):
    """Something that is so for a while: `what` (of `WHATS`) of a row, for whom (a request), by what (a job), on which rank."""

    what: str
    row: str
    who: str
    by: str = ""
    rank: int = 0


class Step(NamedTuple):
    """One event in words. `kind` puts a mark above it: preempted, reset, failed, broken, or nothing."""

    said: str
    kind: str = ""


@dataclass
class Timeline:
    """Steps, and from which to which of them something was held: `spans` are (what, first step, step at which it is over)."""

    title: str
    about: str
    ranks: int = 1
    steps: list[Step] = field(default_factory=list)
    spans: list[tuple[Held, int, int]] = field(default_factory=list)
    _since: dict[Held, int] = field(default_factory=dict)

    def step(self, said: str, kind: str = "") -> None:
        """The next event. What begins or ends from now on does so with it."""
        self.steps.append(Step(_seen(said), kind))

    def begin(self, held: Iterable[Held]) -> None:
        """These are so from this step on."""
        for one in held:
            self._since.setdefault(one, len(self.steps) - 1)

    def end(self, held: Iterable[Held]) -> None:
        """These are not so any more."""
        for one in held:
            since = self._since.pop(one, None)
            if since is not None and since < len(self.steps) - 1:
                self.spans.append((one, since, len(self.steps) - 1))

    def hold(self, held: Iterable[Held]) -> None:
        """Exactly these are so from this step on."""
        now = dict.fromkeys(held)
        self.end([one for one in self._since if one not in now])
        self.begin(now)

    def add(self, said: str, kind: str = "", at: int = -1) -> None:
        """More about a step: the last one, or that of this number, from 0."""
        before, said = self.steps[at], _seen(said)
        self.steps[at] = Step(before.said if said in before.said else f"{before.said} {said}", kind or before.kind)

    @property
    def broken(self) -> dict[int, str]:
        """The steps at which a rule was broken, counted from 0, each with what is said of it."""
        return {number: step.said for number, step in enumerate(self.steps) if step.kind == "broken"}

    def page(self) -> str:
        """The timeline as one HTML file that needs nothing else."""
        data = base64.b64encode(gzip.compress(json.dumps(self._columns(), separators=(",", ":")).encode(), 6, mtime=0))
        page = PAGE.read_text(encoding="utf-8").replace("{{data}}", data.decode())
        return page.replace("{{title}}", html.escape(_seen(self.title)))

    def _columns(self) -> dict[str, Any]:
        """What the page reads: each field of all spans in a list of its own, texts as their numbers. That packs well."""
        still = [(held, since, len(self.steps)) for held, since in self._since.items()]
        spans = sorted([*self.spans, *still], key=lambda span: span[1])
        names, jobs = (_numbers(getattr(held, name) for held, _, _ in spans) for name in ("who", "by"))
        rows = _numbers(sorted({held.row for held, _, _ in spans}, key=_natural))
        spans.sort(key=lambda span: rows[span[0].row])
        return {
            "title": _seen(self.title), "about": self.about, "ranks": self.ranks,
            "steps": [step.said for step in self.steps],
            "kinds": {number: step.kind for number, step in enumerate(self.steps) if step.kind},
            "rows": list(rows), "names": list(map(_seen, names)), "jobs": list(jobs),
            "what": [WHATS.index(held.what) for held, _, _ in spans],
            "row": [rows[held.row] for held, _, _ in spans],
            "who": [names[held.who] for held, _, _ in spans],
            "by": [jobs[held.by] for held, _, _ in spans],
            "rank": [held.rank for held, _, _ in spans],
            "start": [start for _, start, _ in spans],
            "length": [end - start for _, start, end in spans],
        }  # fmt: skip


def read(path: Path) -> Timeline:
    """A timeline out of a JSON file: the whole of it, or what it has as `timeline`, as findings do.

    Raises:
        NotATraceError: there is none in it.
    """
    try:
        written = json.loads(path.read_text(encoding="utf-8"))
        return from_json(written.get("timeline", written))
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        what = f"no timeline is in it ({type(error).__name__}: {error}); an event trace is named *.jsonl"
        raise NotATraceError(path, what) from error


def from_json(written: dict[str, Any]) -> Timeline:
    """A timeline that others wrote: `title`, `about`, perhaps `ranks`, and `steps`, each with `said` (whole sentences), perhaps
    `kind`, and `held`, a list of everything that is so then (the fields of `Held`). What changes nothing of that is told with
    the step before.

    Raises:
        KeyError, TypeError: it has another form.
    """
    made = Timeline(written["title"], written["about"], written.get("ranks", 1))
    before = None
    for step in written["steps"]:
        tell = made.add if step["held"] == before else made.step
        tell(step["said"], step.get("kind", ""))
        made.hold(Held(*held) for held in step["held"])
        before = step["held"]
    return made


_UNSEEN = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def _seen(text: str) -> str:
    """Text in which each character can be seen: requests may have names with line ends, or with marks that turn what follows."""
    return _UNSEEN.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def _numbers(texts: Iterable[str]) -> dict[str, int]:
    """Texts, each with its number in order of appearance."""
    return {text: number for number, text in enumerate(dict.fromkeys(texts))}


def _natural(text: str) -> list[tuple[int, str]]:
    """A key that sorts block 9 before block 10."""
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", text)]


def is_page(path: Path) -> bool:
    """Whether this file is the page of a timeline. Raises OSError."""
    return path.is_file() and _IN_EVERY_PAGE in path.read_bytes()
