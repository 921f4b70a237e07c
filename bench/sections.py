"""The sections of the result page: one for each benchmark that reports `Measure` rows."""

import re
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class Section:
    """How the page shows the rows of one benchmark."""

    heading: str
    """The manual links to the headings."""
    sentence: str
    """What the benchmark measures."""
    names: str
    """A regular expression for the beginning of the names that the benchmark gives its rows."""
    raw: str = "no connector"
    """What the figure `raw` is in this benchmark."""
    reworded: dict[str, str] = field(default_factory=dict)
    """Parts of a name, and what the page shows instead. A name stands alone in result.json, so it repeats the heading."""

    @property
    def benchmark(self) -> str:
        """The sentence begins with its name."""
        return self.sentence.split("`")[1]

    def has(self, name: str) -> bool:
        """Whether the row of this name belongs here."""
        return re.match(self.names, name) is not None

    def shown(self, name: str) -> str:
        """The name of a row below this heading."""
        for old, new in self.reworded.items():
            name = name.replace(old, new)
        return name


SECTIONS = (
    Section(
        heading="Hits and saves",
        sentence="`transfer` measures how fast 256 MiB move, and the CPU time of all processes together.",
        names="(defaults|remote store)( without encryption)?, blocks of ",
        raw="memory copy",
        reworded={" into a used store": "", " holds its blocks": ", time until its blocks are free"},
    ),
    Section(
        heading="Real engines",
        sentence="`serving` measures first tokens with a small random model.",
        names="first token of a store hit|control: |computing and storing ",
        reworded={"control: first token of a local hit": "the same from vLLM's own cache"},
    ),
    Section(
        heading="Decoding",
        sentence="`decoding` measures how many times as long a real engine decodes as with a connector that does nothing.",
        names="time to decode, ",
        reworded={"time to decode, ": ""},
    ),
    Section(
        heading="A busy engine",
        sentence="`busy` measures an engine with 16 clients, also beside a slow store, whose hits kvledger learns to decline.",
        names="busy engine|slow store",
        reworded={
            "busy engine, ": "",
            "busy engine": "default settings",
            "stored tokens that were loaded": "hits loaded",
        },
    ),
    Section(
        heading="Decode steps",
        sentence="`decode_steps` measures the scheduler's CPU time for a step in which no request has a block to save.",
        names="scheduler CPU per step, (?!10,000 )",
        reworded={"scheduler CPU per step, ": "", "idle decodes": "requests"},
    ),
    Section(
        heading="Bursts of new requests",
        sentence="`burst` measures the CPU time of vLLM's whole scheduler and the lookup threads, and how long a burst waits.",
        names=r"CPU time for each new request: |[\d,]+ new requests ",
        reworded={
            "new requests ": "requests ",
            " that hit: ": ": hits, ",
            "lookups: all are": "lookups: misses, all are",
        },
    ),
    Section(
        heading="Large engines",
        sentence="`scale` measures the scheduler's cost with many requests, a long prompt or many ranks.",
        names="scheduler CPU (per step, 10,000|of|for) |memory of the scheduler",
        reworded={"scheduler CPU": "CPU", " of the scheduler side": "", " 1 ranks": " 1 rank"},
    ),
    Section(
        heading="A full store",
        sentence="`pressure` measures what remains when 3,840 blocks go into a store with room for 1,024.",
        names=r"[\d,]+ blocks (in bursts|one prompt at a time)",
        reworded={"3,840 blocks ": "", ", store of 32 MiB": ""},
    ),
    Section(
        heading="Checksums",
        sentence="`checksum` measures kvledger on a remote store, and its ratio is to kvledger without checksums.",
        names="remote store: ",
        raw="no checksums",
        reworded={"remote store: ": "", " into a used store": "", ", with checksums (raw: without)": ""},
    ),
    Section(
        heading="Host memory",
        sentence="`memory` measures the resident memory of a rank without a GPU, beside its KV cache and the store.",
        names="host memory of a rank, ",
        reworded={"host memory of a rank, ": ""},
    ),
    Section(
        heading="Several owners",
        sentence="`owners` measures four memory owners, of which kvledger chooses one for each prompt.",
        names=r"\d+ owners ",
        raw="kvledger without this choice",
        reworded={"4 owners (raw: kvledger without placement): ": ""},
    ),
    Section(
        heading="An owner on the same host",
        sentence="`host_store` measures hits through shared memory.",
        names="an owner on the same host",
        raw="over TCP",
        reworded={"an owner on the same host (raw: over TCP): ": ""},
    ),
    Section(
        heading="Outages",
        sentence="`outages` measures how much longer requests take than without a connector.",
        names="steady load, ",
        reworded={"steady load, the store ": "the store ", ": longer than without a connector": ""},
    ),
    Section(
        heading="An owner that hangs",
        sentence="`hung_owner` measures requests with hits while one of two memory owners is frozen for 200 s.",
        names="one of two owners hangs",
        raw="before the fault",
        reworded={"one of two owners hangs for 200 s, ": ""},
    ),
    Section(
        heading="A GPU node",
        sentence="`node` measures fixed costs with prompts of 131,072 tokens. The GPU is simulated.",
        names="node, ",
        reworded={"node, ": ""},
    ),
    Section(
        heading="A trace without hits",
        sentence="`replay` also measures the time for 500 blocks that are all different.",
        names=r"[\w ]+, no hits, ",
        reworded={"no hits, ": "", " (raw: an empty connector)": " (last column, a connector that does nothing)"},
    ),
)
OTHER = Section(
    heading="Other measures",
    sentence="These rows have no section in `bench/sections.py` yet.",
    names="",
    raw="raw",
)


def section_of(name: str) -> Section:
    """The section that shows the row of this name."""
    for section in SECTIONS:
        if section.has(name):
            return section
    return OTHER
