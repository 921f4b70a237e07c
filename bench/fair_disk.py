"""What `fair_disk` costs without a flood, and what it saves with one, against LRU in the same run.

Real disk tiers without a store replay a trace (`--trace`), with one empty file for each 512 tokens. The tier has room for a fifth
of the trace's blocks. Each conversation belongs to a random customer, or has its own salt. Each request goes to a random writer.
A *flood* is a further customer that writes twice as many new blocks as the trace has, evenly, and never uses them again.

The hit rate counts each prompt up to its first missing block, without the flood and without the first quarter of the requests.
The CPU time is that of the whole replay. Real files take longer to write, so eviction weighs less there. Run this with
`TMPDIR=/dev/shm`.
"""

import itertools
import random
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from bench.harness import Findings, Options
from bench.replay.trace import Trace
from kvledger.labels import Label, customer_of
from kvledger.tiers.disk.distance import Distance
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.disk.usage import OWN_BYTES, cost
from kvledger.tiers.interface import Stored

ROOM_SHARE, WARM_UP, FLOOD_FACTOR = 1 / 5, 1 / 4, 2
EMPTY = memoryview(b"")


class Case(NamedTuple):
    customers: int | None
    """None stands for a salt for each conversation."""
    writers: int
    has_flood: bool


CASES = tuple(
    Case(customers, writers, has_flood)
    for has_flood in (False, True)
    for customers, writers in ((3, 4), (8, 1), (8, 4), (None, 4))
)


def run(trace: Trace, options: Options) -> Findings:
    prompts = [arrival.blocks for arrival in trace.arrivals if arrival.blocks]
    blocks = len({block for prompt in prompts for block in prompt})
    lines = [
        "| flood | customers | writers | hit rate with LRU | with `fair_disk` | difference in points | CPU time, against LRU |",
        "| --- | --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    # On a busy host the tier would seem distant, and get threads. A `Mock` would add its own CPU time.
    with mock.patch.object(Distance, "in_flight", _one_call):
        for case in CASES:
            options.say(f"  {case}")
            (lru, lru_s), (fair, fair_s) = (_replay(prompts, blocks, case, is_fair=one) for one in (False, True))
            lines.append(
                f"| {'yes' if case.has_flood else 'no'} | {case.customers or 'one for each conversation'} | {case.writers} "
                f"| {lru:.1%} | {fair:.1%} | {100 * (fair - lru):+.1f} | {fair_s / lru_s:.2f} |"
            )
    room = f"The tier has room for {ROOM_SHARE * blocks:,.0f} files."
    return Findings(tables=[f"{len(prompts):,} requests of `{trace.name}`. {room}", "\n".join(lines)])


def _one_call(*_: object) -> int:
    return 1


def _replay(prompts: Sequence[Sequence[int]], blocks: int, case: Case, *, is_fair: bool) -> tuple[float, float]:
    """The hit rate, and the CPU seconds."""
    chance, flood = random.Random(1), itertools.count()
    flood_blocks = round(FLOOD_FACTOR * blocks / len(prompts)) * case.has_flood
    salts: dict[int, int] = {}
    hit = asked = 0
    with tempfile.TemporaryDirectory(prefix="bench-") as root:
        size = OWN_BYTES + max(16, int(ROOM_SHARE * blocks)) * cost(0)
        writers = [DiskTier(Path(root), size, is_fair=is_fair) for _ in range(case.writers)]
        for writer in writers:
            writer.open()
        begin = time.process_time()
        for number, prompt in enumerate(prompts):
            conversation = prompt[:2][-1]  # the first block is often a common system prompt
            salt = salts.setdefault(conversation, chance.randrange(case.customers or 1 << 62))
            found = _serve(chance.choice(writers), str(salt), prompt)
            if number >= WARM_UP * len(prompts):
                hit, asked = hit + found, asked + len(prompt)
            _serve(chance.choice(writers), "flood", itertools.islice(flood, flood_blocks))
        return hit / max(1, asked), time.process_time() - begin


def _serve(tier: DiskTier, salt: str, prompt: Iterable[int]) -> int:
    """Use the prompt's files as a rank does, and write the missing ones. Returns the blocks of the hit."""
    space = f"kvl2@bench{Label(customer_of(salt)).field}@r0@g0"
    keys = [f"{space}@{block:016x}" for block in prompt]
    found = tier.touch_each(keys, itertools.count(time.time_ns(), -1))
    if not all(found):
        tier.write_all([Stored(key, EMPTY, 0) for key, is_there in zip(keys, found, strict=True) if not is_there])
        tier.touch_each(keys, itertools.count(time.time_ns(), -1))
    return [*found, False].index(False)
