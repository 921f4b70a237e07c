"""The calculation of write-back moves runs of blocks. Here a simulation that moves single blocks gets the same requests."""

import math
import random
from array import array

import pytest

from kvledger.analysis.sizing.fleet import DAY_S, USABLE, Fleet, play_in_python
from kvledger.analysis.sizing.overlaps import find_overlaps
from kvledger.analysis.sizing.period import Period
from kvledger.analysis.sizing.trace import Request
from kvledger.analysis.sizing.traffic import Traffic
from kvledger.analysis.sizing.write_back import find_paths
from kvledger.scheduler.request_log.format import Facts

BLOCK_TOKENS, BLOCK_BYTES = 2, 10


def request(prompt, at=0, answer=0):
    tokens = BLOCK_TOKENS * max(0, len(prompt) - answer)
    return Request(1000 * at, "", tokens, 0, BLOCK_TOKENS, array("Q", list(prompt)).tobytes())


def calculated(prompts, targets, caches, size, answer=0, *, tier="memory", play=play_in_python, **facts):
    """The blocks that hit, that are written, and that the tier reads. All sizes count blocks."""

    def facts_of(engine):
        sizes = {"token_bytes": BLOCK_BYTES / BLOCK_TOKENS, "cache_per_token": 1 / BLOCK_TOKENS}
        return Facts(cache_size=caches.get(engine, 0), **sizes, **facts)

    traffic = Traffic(len(prompts), lambda number: request(prompts[number], number, answer))
    fleet = Fleet(traffic, targets, facts_of, Period(traffic.at_s, 0), play)
    outcome = fleet.outcome(tier, (size + 0.5) * BLOCK_BYTES / USABLE[tier], write_back=True)
    rates = outcome.written_bytes_per_day / DAY_S, getattr(outcome, f"{tier}_reads").mean
    hits = round(outcome.hit_rate * fleet.tokens / BLOCK_TOKENS)
    return hits, *(round(rate * (len(prompts) - 1) / BLOCK_BYTES) for rate in rates)


def simulated(prompts, targets, caches, size, answer):
    """Each engine has a free queue like vLLM's, in which None is an unused block. A block's name is its prefix."""
    queues = {engine: [None] * blocks for engine, blocks in caches.items()}
    unsaved = {engine: set() for engine in caches}
    largest_load = dict.fromkeys(caches, 0)
    store = []
    hits = written = read = 0
    for prompt, engine in zip(prompts, targets, strict=True):
        cache = caches[engine]
        blocks = [prompt[: end + 1] for end in range(len(prompt))]
        local = 0
        while local < len(blocks) - answer and blocks[local] in queues[engine]:
            local += 1
        hit = local
        while hit < len(blocks) - answer and blocks[hit] in store:
            hit += 1
        hits += hit
        read += hit - local

        queue = [block for block in queues[engine] if block not in blocks]
        while queue and len(queue) + hit > cache:
            unsaved[engine].discard(queue.pop(0))
        queue += reversed(blocks)
        unsaved[engine].update(blocks)
        if cache:
            fading = math.exp(-(len(blocks) - local) / (16 * cache))
            largest_load[engine] = max(fading * largest_load[engine], hit - local)
        margin = math.ceil(sorted([cache / 10, largest_load[engine], cache / 2])[1])
        evicted = len(queue) - cache
        saved = [block for block in queue[: evicted + margin] if block in unsaved[engine]]
        unsaved[engine].difference_update(saved)
        queues[engine] = queue[evicted:]

        for block in [*reversed(blocks[local:hit]), *saved]:
            if block in store:
                store.remove(block)
            else:
                written += 1
            store.append(block)
        del store[: max(0, len(store) - size)]
    return hits, written, read


def drawn(seed):
    """Chats that grow, fork, restart and move. Engine c has no cache, and some prompts are longer than a cache."""
    chance = random.Random(seed)
    chats, moves = [b""] * 6, chance.choice([0, 0.2, 1])
    prompts, targets = [], []
    for _ in range(120):
        chat, other = chance.randrange(6), chance.choice(prompts or chats)
        (start,) = chance.choices([chats[chat], other[: chance.randint(0, len(other))], b""], [6, 3, 1])
        chats[chat] = start + chance.randbytes(chance.randrange(7))
        prompts.append(chats[chat])
        targets.append(chance.choice("aabbc") if chance.random() < moves else "ab"[chat % 2])
    caches = {"a": chance.randint(5, 40), "b": chance.randint(20, 80), "c": 0}
    return prompts, targets, caches, chance.choice([0, 10, 25, 50, 100, 999]), chance.choice([0, 0, 2])


def test_runs_of_blocks_give_what_single_blocks_give():
    for seed in range(200):
        assert calculated(*drawn(seed)) == simulated(*drawn(seed)), seed


@pytest.mark.parametrize(("size", "hits"), [(10, 0), (11, 1)])
def test_the_store_adds_to_the_engines_cache_without_the_margin(size, hits):
    """The first of twenty prompts returns. The engine has ten of them, and one of these is in the margin."""
    prompts = [bytes([number]) for number in range(20)]
    assert calculated([*prompts, prompts[0]], "a" * 21, {"a": 10}, size)[0] == hits


def test_another_engine_finds_only_what_has_entered_the_margin():
    assert calculated([b"abc", b"abc"], "ab", {"a": 10, "b": 10}, 99) == (0, 0, 0)
    assert calculated([b"abc", b"x" * 9, b"abc"], "aab", {"a": 10, "b": 10}, 99) == (3, 3, 3)


def test_a_disk_reads_only_what_the_memory_lacks():
    memory_bytes = 2.5 * BLOCK_BYTES / USABLE["memory"]
    prompts = [b"abc", b"x" * 9, b"abc"]
    assert calculated(prompts, "aab", {"a": 10, "b": 10}, 99, tier="disk", memory_bytes=memory_bytes) == (3, 3, 1)


def test_a_model_with_states_writes_through():
    assert calculated([b"abc", b"abc"], "ab", {"a": 10, "b": 10}, 99, state_bytes=BLOCK_BYTES) == (3, 4, 4)


def test_a_long_chat_lies_on_few_paths_although_each_turn_rewrites_its_end():
    """Otherwise the time would grow with the square of the turns."""
    overlaps = find_overlaps(200, lambda turn: request(b"a" * turn + b"z"))
    paths = find_paths(overlaps)
    assert len({paths[overlaps.parent[place]] for place in overlaps.end_place[1:]}) == 1
