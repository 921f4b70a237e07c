"""Merges traces in the order of time. Of a long trace it keeps only some conversations, each with all its turns.

Such a sample has the same hits in a store that is smaller by the same share. A *common* block, as of a system prompt, is in many
conversations. So a conversation is known by its first block that is not common. A first pass finds the common blocks.
"""

import random
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import xxhash

from kvledger.sizing.format import Facts, Line
from kvledger.sizing.reading import FORMAT, Text, TraceError, texts

MOST_REQUESTS = 64_000
MOST_CHARACTERS = 192 << 20
"""Of the requests that are kept."""
COMMON_SHARE = 0.005
SEARCHED_SHARE = 1 / 8
"""This share of the first pass's requests is enough to find the common blocks."""
ID_BYTES = 8

Progress = Callable[[str, float], None]
"""Hears the name of a step, and the share of it that is done."""


class Request(NamedTuple):
    at_ms: float
    engine: str
    """Empty if the trace does not say."""
    tokens: int
    output_tokens: int
    block_tokens: int
    ids: bytes
    """Of the full blocks that are stored, also those of the answer."""
    common: int = 0
    """In a sample, so many of the first blocks are common."""

    @property
    def blocks(self) -> int:
        return len(self.ids) // ID_BYTES

    @classmethod
    def of(cls, line: Line, common: int = 0) -> "Request":
        numbers = line.hash_ids + line.answer_ids
        try:
            ids = array("Q", numbers)
        except OverflowError:
            ids = array("Q", [number % (1 << 64) for number in numbers])
        sizes = line.input_length, line.output_length, line.block_tokens
        return cls(line.timestamp, str(line.engine), *sizes, ids.tobytes(), common)


@dataclass(slots=True)
class Sample:
    requests: list[Request] = field(default_factory=list)
    share: float = 1.0
    """Of all blocks that are not common."""
    all_requests: int = 0
    facts: dict[str, Facts] = field(default_factory=dict)
    """The latest facts of each engine. The latest of all comes last."""
    warnings: list[str] = field(default_factory=list)

    @property
    def seconds(self) -> float:
        return (self.requests[-1].at_ms - self.requests[0].at_ms) / 1000


def read_sample(paths: Sequence[Path], block_tokens: int | None = None, progress: Progress = lambda *_: None) -> Sample:
    """Raises TraceError."""
    sample = Sample()
    kept, count = _thinned(_all_texts(paths, "reading", progress, sample.warnings.append), block_tokens)
    share = len(kept) / max(1, count)
    source: Iterator[Text] = iter(kept)
    common: set[tuple[int, int]] = set()
    if len(kept) < count:
        for path in paths:
            if not path.is_file():
                raise TraceError(path, 0, "file", "is a pipe, and a long trace is read twice", "save it as a file")
        common = _common_blocks([text.parse(block_tokens) for text in kept[:: round(1 / SEARCHED_SHARE)]])
        share /= max(len(kept) / MOST_REQUESTS, sum(len(one.text) for one in kept) / MOST_CHARACTERS)
        kept.clear()
        source = _all_texts(paths, "sampling", progress, lambda _: None)
    _choose(sample, (text.parse(block_tokens) for text in source), share, common)
    if not any(request.ids for request in sample.requests):
        raise TraceError(paths[0], 0, "file", "has no prompt with a full block", FORMAT)
    sample.requests.sort(key=lambda request: (request.at_ms, request.tokens, request.ids))
    return sample


def _all_texts(paths: Sequence[Path], step: str, progress: Progress, warn: Callable[[str], None]) -> Iterator[Text]:
    total = sum(path.stat().st_size for path in paths if path.is_file())
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        progress(step, done / max(done, total, 1))

    for path in paths:
        yield from texts(path, warn, advance)


def _thinned(source: Iterator[Text], block_tokens: int | None) -> tuple[list[Text], int]:
    """All requests, or as many random requests as the limits allow; and the number of all requests."""
    chance = random.Random(0)
    kept: list[Text] = []
    share = 1.0
    count = characters = 0
    for count, text in enumerate(source, 1):
        if count == 1:
            text.parse(block_tokens)  # a large file of another kind is refused at once
        if chance.random() < share:
            kept.append(text)
            characters += len(text.text)
            if len(kept) > MOST_REQUESTS or characters > MOST_CHARACTERS:
                kept = chance.sample(kept, len(kept) // 2)
                characters = sum(len(one.text) for one in kept)
                share /= 2
    return kept, count


def _common_blocks(lines: Sequence[Line]) -> set[tuple[int, int]]:
    """The position and the id of each."""
    least = max(2, COMMON_SHARE * len(lines))
    common: set[tuple[int, int]] = set()
    prompts = [line.hash_ids for line in lines]
    position = 0
    while prompts := [ids for ids in prompts if len(ids) > position]:
        counts = Counter(ids[position] for ids in prompts)
        prompts = [ids for ids in prompts if counts[ids[position]] >= least]
        common.update((position, ids[position]) for ids in prompts)
        position += 1
    return common


def _choose(sample: Sample, lines: Iterator[Line], share: float, common: set[tuple[int, int]]) -> None:
    facts: list[tuple[float, str, Facts]] = []
    all_blocks = chosen_blocks = 0
    for line in lines:
        sample.all_requests += 1
        if line.facts is not None:
            facts.append((line.timestamp, str(line.engine), line.facts))
        ids = line.hash_ids
        first = _leading(ids, common)
        all_blocks += len(ids) - first
        conversation = ids[first] if first < len(ids) else -sample.all_requests
        if xxhash.xxh32_intdigest(b"%d" % conversation) < share * 2**32:
            sample.requests.append(Request.of(line, first))
            chosen_blocks += len(ids) - first
    sample.share = chosen_blocks / all_blocks if chosen_blocks else share
    for _, engine, latest in sorted(facts, key=lambda entry: entry[0]):
        sample.facts.pop(engine, None)
        sample.facts[engine] = latest


def _leading(ids: list[int], common: set[tuple[int, int]]) -> int:
    if not ids or (0, ids[0]) not in common:
        return 0
    return bisect_left(range(len(ids)), True, key=lambda position: (position, ids[position]) not in common)
