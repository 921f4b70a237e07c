"""The calculator repeats rules of the engines and of the tiers. Here both copies get the same requests."""

import random
from array import array
from types import SimpleNamespace

import pytest

from kvledger.analysis.sizing.cache import Cache, Loads
from kvledger.analysis.sizing.fleet import USABLE
from kvledger.analysis.sizing.overlaps import find_overlaps
from kvledger.analysis.sizing.trace import Request
from kvledger.local_store.master import EVICTION_RATIO, WATERMARK
from kvledger.tiers.disk.candidates import Candidate, Candidates
from kvledger.tiers.disk.limit import FULL_FROM
from tests.support.limits import HANG_S
from tests.unit.scheduler.conversations.chats import DictFolder, state_key, superseding, turn

STATE_SIZE = 8


def loads_of(prompts, *, state_size=STATE_SIZE, block_size=1, answer=0):
    """The last `answer` blocks of each prompt are its stored answer."""
    requests = [Request(0, "", len(prompt) - answer, 0, 1, array("Q", list(prompt)).tobytes()) for prompt in prompts]
    count = len(requests)
    return Loads(
        find_overlaps(count, requests.__getitem__), array("d", [block_size]) * count, array("d", [state_size]) * count
    )


def calculated(prompts, size, *, other=None, supersedes=True, above=None, play=Cache.play, **sizes):
    """The cache's results as lists. `above` is the size of a faster tier."""
    loads = loads_of(prompts, **sizes)
    own_hits = array("q", other or [0] * len(prompts)) if supersedes else None
    faster = None
    if above is not None:
        faster = Cache(loads, above, own_hits)
        play(faster)
    cache = Cache(loads, size, own_hits, faster)
    play(cache)
    return SimpleNamespace(**{name: list(value) for name, value in vars(cache).items() if not name.startswith("_")})


class Store:
    """The engines' `Superseder` marks the states, and the folder's `Candidates` choose what goes."""

    def __init__(self, size, folder, superseder):
        self.size, self.folder, self.superseder = size, folder, superseder
        self.files = {}
        """The time of the last use and the size. A block's key is its prefix."""
        self.hits, self.written, self.places = [], [0], set()

    def serve(self, prompt):
        prefixes = [prompt[: end + 1] for end in range(len(prompt))]
        shared = next((end for end, prefix in enumerate(prefixes) if prefix not in self.files), len(prompt))
        hit = next((end for end in range(shared, 0, -1) if state_key(prompt[:end]) in self.files), 0)
        # The calculator has states only where prompts end or part. An engine also has one where an eviction has cut a prefix.
        parts_at = sum(any(earlier.startswith(prefix) for earlier in self.places) for prefix in prefixes)
        self.places |= {prompt, prompt[:parts_at]}
        fork = max((end for end in range(shared + 1) if prompt[:end] in self.places), default=0)
        forks = (fork,) if hit < fork and shared < len(prompt) else ()
        written = [end for end in (*forks, len(prompt)) if end > hit]
        used = {state_key(prompt[:end]): STATE_SIZE for end in (hit, *written) if end}
        self._use(used | dict.fromkeys(reversed(prefixes), 1))
        self.hits.append(hit)
        if hit:
            self.superseder.hit(turn(prompt, hit), "")
        self.superseder.add(turn(prompt, hit, forks), written, "")
        assert self.superseder.wait_idle(HANG_S)
        while sum(size for _, size in self.files.values()) > self.size:
            self._evict()

    def _use(self, sizes):
        self.written.append(self.written[-1] + sum(size for key, size in sizes.items() if key not in self.files))
        for key, size in sizes.items():
            self.files.pop(key, None)
            self.files[key] = len(self.hits) + 1, size
            self.folder.superseded.discard(key)

    def _evict(self):
        candidates, keys = Candidates(), list(self.files)
        for at, written in enumerate(self.written, 1):
            candidates.note_writes(at, written, 0)
        sample = [Candidate(self.files[key][0], n, 0, 0, key in self.folder.superseded) for n, key in enumerate(keys)]
        candidates.add_sample(sample, is_whole_tier=True)
        (file,) = candidates.take(1, has_new_sample=True)
        del self.files[keys[file.path]]


def served(prompts, size):
    with superseding(folder := DictFolder()) as superseder:
        store = Store(size, folder, superseder)
        for prompt in prompts:
            store.serve(prompt)
    return store


def chats(seed, count=60):
    """Most turns go on with a chat. Others repeat an earlier turn, go on from there, or share only a beginning."""
    chance, latest, prompts = random.Random(seed), [b"a", b"b", b"c"], []
    for number in range(count):
        chat, new = chance.randrange(3), bytes([128 + number]) * chance.randint(1, 2)
        earlier = chance.choice(prompts[-12:] or latest)
        kinds = [latest[chat] + new, earlier, earlier + new, earlier[: chance.randrange(len(earlier))] + new]
        (latest[chat],) = chance.choices(kinds, weights=[6, 1, 1, 1])
        prompts.append(latest[chat])
    return prompts


@pytest.mark.parametrize("size", [100, 200])
@pytest.mark.parametrize("seed", range(6))
def test_the_calculator_hits_and_writes_what_the_superseder_and_the_folder_do(seed, size):
    cache, store = calculated(chats(seed), size), served(chats(seed), size)
    assert (cache.hits, cache.written) == (store.hits, store.written)


def test_the_usable_shares_lie_between_the_marks_of_the_tiers():
    assert USABLE["memory"] == pytest.approx(WATERMARK - EVICTION_RATIO / 2)
    assert FULL_FROM < USABLE["disk"] < 1


def test_vllms_own_cache_lets_no_state_age_faster():
    prompts = [b"z", *(b"a" * length for length in range(1, 21)), b"z"]
    assert [calculated(prompts, 70, supersedes=supersedes).hits[-1] for supersedes in (True, False)] == [1, 0]


@pytest.mark.parametrize(("size", "has_evicted"), [(3 + STATE_SIZE, False), (2 + STATE_SIZE, True), (0, True)])
def test_a_cache_evicts_only_above_its_size(size, has_evicted):
    cache = calculated([b"abc", b"abc"], size)
    assert cache.hits == [0, 0 if has_evicted else 3]


def test_a_model_without_full_attention_keeps_only_states():
    cache = calculated([b"a", b"b", b"c", b"b", b"a"], 2 * STATE_SIZE, block_size=0)
    assert (cache.hits, cache.written[-1]) == ([0, 0, 0, 1, 0], 4 * STATE_SIZE)


def test_a_prompt_without_a_whole_block_writes_and_hits_nothing():
    cache = calculated([b"", b"a", b"", b"a"], 1 + STATE_SIZE)
    assert (cache.hits, cache.written[-1]) == ([0, 0, 0, 1], 1 + STATE_SIZE)


def test_a_state_that_the_engines_own_cache_has_hit_is_stored_again():
    cache = calculated([b"a", b"ab"], 0, other=[0, 1])
    assert (cache.hits, cache.written) == ([0, 1], [0, 1 + STATE_SIZE, 3 + 3 * STATE_SIZE])


def test_a_stored_answer_is_no_hit_for_its_own_prompt():
    assert calculated([b"abc"] * 2, 99, state_size=0, answer=2).hits == [0, 1]


@pytest.mark.parametrize(
    ("own_hit", "memory", "from_memory", "from_disk"),
    [
        (0, 0, 0, 4 + STATE_SIZE),
        (1, 3, 2, 1 + STATE_SIZE),
        (0, 4, 4, STATE_SIZE),
        (1, 99, 3 + STATE_SIZE, 0),
        (4, 3, 0, 0),
    ],
)
def test_each_block_and_the_state_come_from_the_fastest_cache_that_has_them(own_hit, memory, from_memory, from_disk):
    disk = calculated([b"abcd"] * 2, 99, other=[0, own_hit], above=memory)
    assert (disk.read_above[-1], disk.read[-1]) == (from_memory, from_disk)


def test_blocks_behind_an_evicted_block_are_no_hit():
    assert calculated([b"abc", b"abx", b"yz", b"abc"], 3, state_size=0).hits == [0, 2, 0, 1]


def test_the_unit_of_the_sizes_changes_no_hit():
    small = calculated(chats(0), 100)
    large = calculated(chats(0), 400, state_size=4 * STATE_SIZE, block_size=4)
    assert (large.hits, large.written) == (small.hits, [4 * size for size in small.written])


def test_blocks_without_a_size_go_although_that_makes_no_room():
    assert calculated([b"ab", b"cd", b"ab"], 1, block_size=0).hits == [0, 0, 0]
