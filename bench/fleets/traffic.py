"""The requests of a fleet: documents, agents, chats and popular system prompts. A seed gives the same requests on every host."""

import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

DOCUMENTS, AGENTS, CHATS, POPULAR = KINDS = "documents", "agents", "chats", "popular prompts"
RANDOM, STICKY = "random", "sticky"
LONGEST = 24_000
"""No prompt has more tokens."""


class Text(NamedTuple):
    """A part of a prompt. Texts with different numbers have different tokens."""

    number: int
    tokens: int


Prompt = tuple[Text, ...]
Session = Iterator[tuple[float, Prompt]]
"""Each request of one client, with the seconds since the request before."""


class Ask(NamedTuple):
    """One request."""

    at_s: float
    engine: int
    prompt: Prompt
    answer: int
    counts: bool = True
    """Whether its tokens count in the hit rate."""

    @property
    def tokens(self) -> int:
        return sum(text.tokens for text in self.prompt)


class Clients:
    """Draws the sessions of each kind. The clients of one traffic have the same habits."""

    def __init__(self, draw: random.Random) -> None:
        self._draw = draw
        self._numbers = itertools.count()
        self._tools = self.text(1500, 2500)
        self._system_prompts = [self.text(300, 3000) for _ in range(4)]
        self._longest_document = draw.choice([5000, 5000, 12_000])
        self._returns = draw.choice([0.3, 0.3, 0.6])
        """The chance that a document gets a further question."""
        self._pause_s = draw.choice([1.0, 2.0, 2.0, 5.0])
        """The shortest pause between two requests of a session."""

    def text(self, least: int, most: int) -> Text:
        return Text(next(self._numbers), self._draw.randint(least, most))

    def session(self, kind: str) -> Session:
        return {DOCUMENTS: self._document, AGENTS: self._agent, CHATS: self._chat, POPULAR: self._question}[kind]()

    def _pause(self) -> float:
        return self._pause_s * self._draw.uniform(1, 2)

    def _document(self) -> Session:
        document = self.text(2000, self._longest_document)
        yield 0.0, (document, self.text(20, 60))
        while self._draw.random() < self._returns:
            yield self._pause(), (document, self.text(20, 60))

    def _agent(self) -> Session:
        prompt: Prompt = (self._tools, self.text(2000, 8000))
        for _ in range(self._draw.randint(3, 10)):
            yield self._pause(), prompt
            prompt += (self.text(300, 1200),)

    def _chat(self) -> Session:
        prompt: Prompt = (self._system_prompt(),)
        for _ in range(self._draw.randint(1, 6)):
            prompt += (self.text(100, 800),)
            yield 2 * self._pause(), prompt

    def _question(self) -> Session:
        yield 0.0, (self._system_prompt(), self.text(100, 1500))

    def _system_prompt(self) -> Text:
        return self._draw.choices(self._system_prompts, [8, 4, 2, 1])[0]


def mixed(
    draw: random.Random, weights: Mapping[str, float], *, engines: int, routing: str, tokens: int, tokens_per_s: float
) -> list[Ask]:
    """Sessions begin at random times until their different texts have so many `tokens`. `weights` divide the tokens by kind."""
    clients = Clients(draw)
    tokens_of = dict.fromkeys(weights, 0)
    seen: set[Text] = set()
    asks = []
    while sum(tokens_of.values()) < tokens:
        kind = min(weights, key=lambda one: tokens_of[one] / weights[one])
        at_s, home = draw.uniform(0, tokens / tokens_per_s), draw.randrange(engines)
        for pause_s, prompt in clients.session(kind):
            at_s += pause_s
            engine = home if routing == STICKY else draw.randrange(engines)
            asks.append(Ask(at_s, engine, prompt, answer=draw.randint(1, 8)))
            tokens_of[kind] += sum(text.tokens for text in set(prompt) - seen)
            seen.update(prompt)
    return sorted(asks)


def second_questions(draw: random.Random, *, engines: int, tokens_per_s: float, seconds: float) -> list[Ask]:
    """Documents of 2,000 to 5,000 tokens. Three in ten get a second question, on another engine and 2 to 4 s later.

    Only those questions count.
    """
    clients = Clients(draw)
    asks = []
    at_s = 0.0
    while (at_s := at_s + draw.expovariate(tokens_per_s / 3500)) < seconds:
        document = clients.text(2000, 5000)
        first, second = draw.sample(range(engines), 2)
        asks.append(Ask(at_s, first, (document, clients.text(40, 40)), answer=4, counts=False))
        if draw.random() < 0.3:
            asks.append(Ask(at_s + draw.uniform(2, 4), second, (document, clients.text(40, 40)), answer=4))
    return sorted(asks)


def shaken(asks: Sequence[Ask], draw: random.Random, seconds: float) -> list[Ask]:
    """The same requests, each up to so many seconds later."""
    return sorted(ask._replace(at_s=ask.at_s + draw.uniform(0, seconds)) for ask in asks)
