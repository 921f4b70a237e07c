"""Set-ups, stories and findings as plain values. Their JSON leaves out defaults, so a short story has a short command."""

import dataclasses
import itertools
import random
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.simulated.published.catalog import Deployment
from tests.support.secret_files import FIRST, SECOND

WORDS = range(100, 9000)
STOP_TOKEN = 7
DROPPED_TOKEN = 8
"""The end of a session's first answer, which vLLM drops when the next input comes."""
PICTURE_STEP = 10_000
"""In a text, each token of a picture is the picture's length times this number, plus the picture's own number."""
TENSOR_ADAPTER = 3
"""This adapter has no files. A call writes it into the ranks."""
SALT_WORD = "Acme"
"""Each salt has this word, and no key may have it."""
_SALTS = (
    "{word} {number}",
    "{word}@r0@g0@_mem/../ü {number}",
    "--[b]{word}.*|(\\\n\0'\" {number}",
    "🔑" * 300 + "{word}{number}",
)
SECRET_FILES = {"secret": [FIRST], "rotated": [SECOND, FIRST]}


@dataclass(frozen=True)
class Setup:
    """Two engines of one model on one store."""

    deployment: Deployment
    flags: dict[str, Any] = field(default_factory=dict)
    """Further arguments of vLLM."""
    settings: dict[str, Any] = field(default_factory=dict)
    """Settings of kvledger. Paths are relative to a temporary folder, which has the files of `SECRET_FILES`."""
    roles: tuple[str, str] = ("kv_both", "kv_both")
    second_looks_up: bool = True
    second_caches: bool = False
    """The second engine has vLLM's prefix cache, although `flags` switch it off."""
    sibling: str | None = None
    """Where a second connector stands under MultiConnector: "first" or "last"."""
    full_store: bool = False
    """The memory and the folder are full of old objects when a story begins."""
    tier: str | None = None
    """A further tier below the memory: one of `draws.TIERS`."""
    failing_store: bool = False
    """An incident can make the engines' calls to the store fail."""
    variables: dict[str, str] = field(default_factory=dict)
    """Environment variables of vLLM."""
    defers_window_hits: bool = False
    """No request hits a sliding window in the step that computes it. vLLM does so for Inkling, which the catalog lacks."""
    trains: bool = False
    """The drawn stories have a trainer's calls."""
    packed: bool = False
    """kvledger cannot read all weights of the last rank."""
    in_program: bool = False
    """The engines run in the trainer's process, so the trainer can write without a call."""
    demands: str | None = None
    """A known loss of `reference.py` or `evictions.py`, which the test then does not excuse."""

    @classmethod
    def parse(cls, values: dict[str, Any]) -> "Setup":
        return cls(**values | {"deployment": Deployment(**values["deployment"])})

    @property
    def has_tiers(self) -> bool:
        return self.tier is not None or "disk_dir" in self.settings

    @property
    def store_secret_file(self) -> str | None:
        """With an old store, the engines name their master, and so must name a secret, too."""
        value = self.settings.get("store_secret", "secret" if self.tier == "old store" else None)
        return value if value in SECRET_FILES else None

    @property
    def encrypts(self) -> bool:
        is_off = self.settings.get("store_secret") == "off" or self.settings.get("transfer_mode") == "direct"
        return "secret_file" in self.settings or not is_off

    @property
    def asks_for_write_back(self) -> bool:
        return self.settings.get("write_policy") == "write_back"

    @property
    def reads_weights(self) -> bool:
        return not self.packed and self.settings.get("read_weights", True)

    def uses_store(self, engine: int) -> bool:
        saves = self.roles[engine] != "kv_consumer" or self.settings.get("save_decode_cache", False)
        return saves or self.looks_up(engine)

    def caches(self, engine: int) -> bool:
        return self.flags.get("enable_prefix_caching", True) or (engine == 1 and self.second_caches)

    def looks_up(self, engine: int) -> bool:
        return engine == 0 or self.second_looks_up


@dataclass(frozen=True)
class Turn:
    """A request. All lengths count tokens."""

    parent: int | None = None
    keeps: int = 0
    """The prompt begins with so much of the prompt and answer of the turn `parent`."""
    adds: int = 0
    answer: int = 1
    engine: int = 0
    starts: str = "idle"
    """When the engines are "idle", "beside" the previous turn, "within" its prefill, or right "behind" its end."""
    delay: int = 0
    """Steps before a start beside the previous turn."""
    empties: str | None = None
    """Before a start on idle engines: "vllm" empties their caches, and "memory" also leaves only the lower tiers."""
    expires: str | None = None
    """Before a start on idle engines, all deadlines pass. The objects then "stay", or are "removed" by `kvledger forget`."""
    forgets: int = 0
    """Before a start on idle engines, `kvledger forget` removes the customer with this salt."""
    stop_token: bool = False
    """The answer ends with a stop token, so vLLM cannot foresee its end."""
    accepts: tuple[int, ...] = (0,)
    """How many draft tokens the steps accept, in turn."""
    options: dict[str, Any] = field(default_factory=dict)
    reuses_id: bool = False
    crowded: bool = False
    """While the request lives, other work overwrites each block as soon as the block is free."""
    churn: int | None = None
    """For write-back: other work brings the cached blocks close to eviction, and then takes so many blocks in each step."""
    preempted_after: int | None = None
    """Tokens of the answer."""
    aborted: str | None = None
    """One of `client.MOMENTS`. With a preemption, the abort comes after it."""
    sibling: str | None = None
    """How the second connector loads: "early", "late", or another key of `sibling.STEPS`."""
    sibling_has: str = "blocks"
    """"blocks" are all whole blocks, "half" is half of them, and "tokens" are all tokens but the last."""
    sibling_sends: bool = False
    """The second connector keeps the request's blocks for some steps after its end."""
    priority: int = 0
    adapter: int = 0
    salt: int = 0
    pictures: tuple[int, ...] = ()
    """The lengths of the pictures among the new tokens. Pictures of equal length are the same picture."""
    swaps_pictures: bool = False
    """The kept text has other pictures at the same places."""
    grammar: str | None = None
    """One of `inputs.GRAMMARS`."""
    skips_cache: bool = False
    streams: str | None = None
    """The prompt comes in two inputs of a session: "at once", "in turn", or with an input of "too much" in between."""
    first_prompt: int = 1
    first_answer: int = 1
    """A session's first answer is the next part of the turn's prompt."""
    incident: str | None = None
    """One of `draws.INCIDENTS` or `draws.STORE_INCIDENTS`, "expiry", "nan" in the cache alone, or "nan/output"."""
    incident_at: str = "queued"
    room: int = 0
    """The tokens that still fit when the incident is a full cache."""
    popular: bool = False
    """Only for a story's first turn. The store then loses the prompt, and further requests with that prompt follow."""
    calls: tuple[str, ...] = ()
    """What a trainer does, in this order. `draws.single_calls` has all calls."""
    calls_at: str = "before"
    """One of `client.MOMENTS`. Or the calls end "before" the request is sent, or begin just "ahead" of it."""
    calls_to: tuple[int, ...] = (0, 1)
    """The other engine misses the calls."""

    @property
    def variant(self) -> int:
        """Turns of different variants must share no KV."""
        return 100 * self.adapter + self.salt

    @property
    def stays_in_memory(self) -> bool:
        return self.options.get("disk") is False

    @property
    def prompt(self) -> int:
        return self.keeps + self.adds

    def __str__(self) -> str:
        rest = as_json(self)
        for name in ("parent", "keeps", "adds", "answer", "engine"):
            rest.pop(name, None)
        old = f"{self.keeps} tokens of turn {self.parent} and " if self.keeps else ""
        details = "".join(f"; {name}: {value}" for name, value in rest.items())
        return f"engine {self.engine} gets {old}{self.adds} new tokens, and answers {self.answer}{details}"


Story = list[Turn]


class Text(NamedTuple):
    prompt: list[int]
    reply: list[int]


class Finding(Exception):
    """A story broke a rule. Stories that break the same `rule` count as the same failure while shrinking."""

    def __init__(self, rule: str, details: str) -> None:
        super().__init__(rule, details)
        self.rule, self.details = rule, details
        self.turns: int | None = None
        """So many turns had begun."""


def defaults(kind: type) -> dict[str, Any]:
    return {
        one.name: one.default if one.default_factory is dataclasses.MISSING else one.default_factory()
        for one in dataclasses.fields(kind)
    }


def as_json(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [as_json(part) for part in value]
    if not dataclasses.is_dataclass(value):
        return value
    usual = defaults(type(value))
    return {name: as_json(part) for name, part in vars(value).items() if as_json(part) != as_json(usual[name])}


def texts_of(story: Story, seed: int) -> list[Text]:
    """Stories with different seeds share no block. A retry with an answer of the same length gets the same answer."""
    choose = random.Random(seed)
    texts: list[Text] = []
    for turn in story:
        earlier = [] if turn.parent is None else texts[turn.parent].prompt + texts[turn.parent].reply
        prompt = _kept(earlier, turn) + _with_pictures(choose.choices(WORDS, k=turn.adds), turn.pictures)
        reply = random.Random(hash((*prompt, turn.answer))).choices(WORDS, k=turn.answer)
        if turn.stop_token:
            reply[-1] = STOP_TOKEN
        texts.append(Text(prompt, reply))
    return texts


def cache_salt(number: int) -> str | None:
    """A salt is users' text, so these have the characters of keys, paths, patterns and markup."""
    return _SALTS[number % len(_SALTS)].format(word=SALT_WORD, number=number) if number else None


def is_picture(token: int) -> bool:
    return token >= PICTURE_STEP


def _kept(earlier: list[int], turn: Turn) -> list[int]:
    kept = earlier[: turn.keeps]
    if kept and is_picture(kept[-1]):  # a fork within a picture has words in place of that picture
        length = len(list(itertools.takewhile(is_picture, reversed(kept))))
        kept[-length:] = [WORDS.start] * length
    return [token + is_picture(token) for token in kept] if turn.swaps_pictures else kept


def _with_pictures(words: list[int], lengths: tuple[int, ...]) -> list[int]:
    """Each picture that fits lies in the middle of its share of the words."""
    for number, length in enumerate(lengths):
        share = len(words) // len(lengths)
        if length + 2 <= share or length == len(words) == share:
            start = number * share + (share - length) // 2
            words[start : start + length] = [length * PICTURE_STEP] * length
    return words


def first_input(turn: Turn, text: Text) -> Text | None:
    """None if the turn is no session, or if that part of its prompt can be no answer."""
    kept = turn.first_prompt + turn.first_answer - 1
    if turn.streams is None or kept >= len(text.prompt):
        return None
    if any(token not in WORDS for token in text.prompt[turn.first_prompt : kept + 1]):
        return None
    last = STOP_TOKEN if turn.stop_token else DROPPED_TOKEN
    return Text(text.prompt[: turn.first_prompt], [*text.prompt[turn.first_prompt : kept], last])


def kind_of(turn: Turn, story: Story) -> str:
    if not turn.keeps:
        return "new conversation"
    parent = story[turn.parent]
    if turn.keeps > parent.prompt:
        return "next turn"
    if turn.keeps == parent.prompt:
        return "turn without the answer" if turn.adds else "retry"
    return "edit" if turn.keeps >= parent.keeps else "fork"
