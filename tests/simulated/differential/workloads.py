"""Draws engines and their workloads. A seed gives the same draw on every host."""

import random
from dataclasses import dataclass, replace
from typing import NamedTuple

from bench.simulated.engine import Times
from bench.simulated.link import CopyTimes
from kvledger_conformance.engine import compat

FORGETFUL, COLD, WARM = "forgetful", "cold", "warm"
"""A forgetful store loses each object at once, so it has nothing to hit. A warm store has the workload's documents."""
RESET, RESET_RUNNING = "reset", "reset of running requests"
LONGEST = 18_432
"""Tokens of a prompt and its answer."""
WINDOWS = {"full attention": (), "sliding window": (None, 1024), "recurrent state": (None, compat.STATE)}
INSTANT, FAST, USUAL = CopyTimes(), CopyTimes(3e-5, 1.5e-5), CopyTimes(7e-5, 3e-5)
"""With Qwen3-8B, `USUAL` stands for the published speeds: saves reach 2.1 GB/s, and loads 5 GB/s."""
KEY_S = 7e-6
"""The time of a lookup for each of its keys, on a busy host."""


@dataclass(frozen=True)
class Setup:
    """An engine, and how fast its store is."""

    model: str = "full attention"
    block: int = 128
    cache_tokens: int = 131_072
    places: int = 256
    step_tokens: int = 8192
    depth: int = 2
    policy: str = "fcfs"
    late_steps: int = 0
    """The ranks' results reach the scheduler so many steps late."""
    lookup_s: float = 0.0
    keys_per_block: int = 0
    """A block stands for so many keys. Each takes `KEY_S`, and a lookup then also waits for all earlier lookups."""
    copies: CopyTimes = INSTANT
    writes_back: bool = False
    """kvledger has `write_policy: write_back`. Only with full attention."""

    @property
    def times(self):
        return Times(lookup_s=self.lookup_s, copies=self.copies, late_steps=self.late_steps)

    @property
    def shape(self):
        groups = 2 if self.model == "sliding window" else 1
        return compat.Shape(
            num_blocks=groups * self.cache_tokens // self.block + 1,
            block_size=self.block,
            max_model_len=LONGEST,
            max_num_seqs=self.places,
            max_num_batched_tokens=self.step_tokens,
            layers=("layer0", "layer1"),
            windows=WINDOWS[self.model],
            depth=self.depth,
            policy=self.policy,
        )


class Ask(NamedTuple):
    """One request. Its prompt is the beginning of a document, and then tokens of its own."""

    at_s: float
    document: int
    shared: int
    own: int
    answer: int
    priority: int = 0
    patience_s: float | None = None
    """The client hangs up after this time."""

    @property
    def tokens(self):
        return self.shared + self.own


@dataclass(frozen=True)
class Workload:
    asks: tuple[Ask, ...]
    store: str = COLD
    call: str | None = None
    """`RESET` comes when the last request has ended, and `RESET_RUNNING` when all requests have their first token."""
    customers: int = 0
    """The documents are divided among so many salts. With 0, no request has a salt."""

    def stored(self):
        """The tokens of each document that the store has at the start."""
        tokens = {}
        for ask in self.asks if self.store == WARM else ():
            tokens[ask.document] = max(ask.shared, tokens.get(ask.document, 0))
        return {document: count for document, count in tokens.items() if count}


def draw_setup(seed, *, writes_back=False):
    draw = random.Random(f"setup {seed}")
    model = draw.choices(list(WINDOWS), [1, 0, 0] if writes_back else [4, 1, 1])[0]
    return Setup(
        model=model,
        block=512 if model == "recurrent state" else draw.choice([16, 64, 64, 128, 128, 128]),
        cache_tokens=draw.choice([24_576, 36_864, 49_152, 65_536, 262_144]),
        places=draw.choice([1, 2, 4, 8, 8, 32, 256, 256]),
        step_tokens=draw.choice([2048, 8192, 8192]),
        depth=draw.choice([1, 2, 2, 2]),
        policy=draw.choice(["fcfs", "fcfs", "priority"]),
        late_steps=draw.choice([0, 0, 1]),
        lookup_s=draw.choice([0.0, 0.0, 0.002, 0.02]),
        copies=draw.choice([INSTANT, FAST, USUAL, USUAL]),
        writes_back=writes_back,
    )


def draw_workload(seed, setup):
    draw = random.Random(f"workload {seed}")
    kind = draw.choice([_batch_job, _crowded_queue, _crowded_queue, _conversations])
    asks = kind(draw, setup)
    if setup.policy == "priority":
        asks = [ask._replace(priority=draw.choice([0, 1, 1, 2])) for ask in asks]
    if draw.random() < 0.3:
        asks += [_impatient(draw, draw.choice(asks).at_s, number) for number in range(draw.randint(1, 6))]
    store = draw.choice([FORGETFUL, COLD, FORGETFUL if kind is _conversations else WARM, WARM])
    call = draw.choice([None, RESET, RESET, RESET_RUNNING])
    return Workload(tuple(sorted(asks, key=lambda ask: ask.at_s)), store, call, _customers(draw))


def draw_long_batch(seed):
    """Long prompts with short answers come at once, as in a scoring job. Each may take more than half of a small cache."""
    draw = random.Random(f"long batch {seed}")
    if draw.random() < 0.7:
        asks = [Ask(0.0, document, _length(draw, LONGEST - 64), 8, 1) for document in range(draw.randint(4, 8))]
    else:
        tokens = _length(draw, LONGEST - 1024)
        asks = [Ask(0.0, 0, tokens, draw.randint(200, 600), 1) for _ in range(draw.randint(16, 48))]
    return Workload(tuple(asks), draw.choice([FORGETFUL, COLD]), customers=_customers(draw))


def draw_long_queue(seed):
    """An engine, and a batch job that exceeds the reach of kvledger's lookups. Urgent requests may come while it runs.

    To save time, a block of 512 tokens stands for 32 blocks on each of several ranks.
    """
    draw = random.Random(f"long queue {seed}")
    is_short = draw.random() < 0.3
    setup = replace(
        draw_setup(seed),
        block=512,
        cache_tokens=262_144,
        places=256 if is_short else draw.choice([8, 256]),
        step_tokens=8192,
        keys_per_block=32 * (1 if is_short else 8),
    )
    count, usual = (draw.randint(1100, 1300), 700) if is_short else (draw.randint(700, 900), 4096)
    if not is_short and draw.random() < 0.5:
        asks = [Ask(0.0, 0, 512, _length(draw, usual), 1, priority=1) for _ in range(count)]  # behind a system prompt
    else:
        asks = [Ask(0.0, document, _length(draw, usual), 8, 1, priority=1) for document in range(count)]
    if setup.policy == "priority":
        times_s = sorted(draw.uniform(0.0, 10.0) for _ in range(8))
        asks += [Ask(at_s, count + number, _length(draw, 2048), 8, 1) for number, at_s in enumerate(times_s)]
    return setup, [Workload(tuple(asks), draw.choice([FORGETFUL, COLD, WARM, WARM]), customers=_customers(draw))]


def _customers(draw):
    """This is each workload's last draw, so that an earlier release draws the same requests from a seed."""
    return draw.choice([0, 0, 2, 1000])


def _length(draw, usual):
    return draw.randint(usual * 3 // 4, usual)


def _batch_job(draw, _setup):
    """All prompts come at once, as on a prefill engine or from `LLM.generate`. There may be several for each document."""
    usual = draw.choice([256, 2048, 2048, 8192])
    questions = draw.choice([1, 1, 3])
    documents = [_length(draw, usual) for _ in range(min(48, 100_000 // usual) // questions)]
    answer = draw.choice([1, 1, 16])
    asks = [
        Ask(0.0, document, tokens, draw.randint(1, 64), answer)
        for _ in range(questions)
        for document, tokens in enumerate(documents)
    ]
    return asks if draw.random() < 0.7 else sorted(asks, key=lambda ask: ask.document)


def _crowded_queue(draw, setup):
    """Some requests decode. Then questions about documents arrive together with a few long new prompts."""
    answer = draw.choice([8, 40, 120]) if setup.places > 2 else 8
    running = min(setup.places - 1, 7)
    asks = [Ask(0.0, 0, 0, 20, draw.randint(answer // 2, answer)) for _ in range(running)]
    gap_s = draw.choice([0.0, 0.0, 0.02, 0.2])
    question = draw.choice([8, 8, 8, 1024, 1024, 4096])
    popular = draw.choice([0.0, 0.2, 0.8])
    at_s = 0.05
    for number in range(draw.randint(8, 48 if question < 4096 else 16)):
        at_s += gap_s * draw.expovariate(1)
        if number and draw.random() < (0.5 if number < 3 else 0.1):
            asks.append(Ask(at_s, 0, 0, _length(draw, draw.choice([512, 8192, 8192])), answer))
        else:
            document = draw.randint(1, 3) if draw.random() < popular else number + 1
            asks.append(Ask(at_s, document, _length(draw, 2048), _length(draw, question), _length(draw, answer)))
    return asks


def _conversations(draw, setup):
    """Long conversations take turns, and together exceed a small cache by a part of one conversation."""
    together = int(min(setup.cache_tokens, 65_536) * draw.uniform(1.0, 1.4))
    sessions = together // 15_000 + 1
    tokens = [together // sessions - draw.randint(0, 512) for _ in range(sessions)]
    answer = draw.choice([1, 1, 16])
    gap_s = draw.choice([0.5, 2.0, 2.0])
    asks = []
    for turn in range(draw.randint(2, 3) * sessions):
        session = turn % sessions if draw.random() < 0.8 else draw.randrange(sessions)
        tokens[session] += draw.randint(16, 256)
        asks.append(Ask(turn * gap_s, session, tokens[session], draw.randint(1, 16), answer))
    return asks


def _impatient(draw, at_s, number):
    """Its document is its own, because the engines get differently far before the abort."""
    return Ask(at_s, 1000 + number, _length(draw, 4096), 8, 40, patience_s=draw.choice([0.001, 0.05, 0.5]))
