"""The traffic of ``./dev chaos``. It runs in the engine's process, as a class of `harness.engine`.

Clients come and go as a seeded generator says: some vanish in the middle of their stream, or before its first token, ids are
used again, and the caches are reset under everybody. Whatever a client hears must be what the engine without connector said.
Then it is calm: the engine goes idle, nothing may be left in it, and the store must be of use again.
"""

import dataclasses
import random
import time
from typing import Any

from harness.engine import Run
from harness.progress import Progress

OUTSTANDING = 12
IDS = 40
SHORT = 4
"""Tokens of an answer for every other client, so that many come."""
RESET_EVERY_S = 40.0
FIRST_RESET_S = 10.0
"""Soon, so that a short run on a slow machine has preempted requests, too."""
RECOVERED_S = 120.0
"""Longest time to the first hit once it is calm: ranks may leave the store alone for a minute."""
FREE_BOUND_S = 60.0
"""How long quarantines may last after the last transfer."""
EXAMPLES = 5


@dataclasses.dataclass(slots=True)
class Client:
    """One request: which prompt, and after how many tokens the client hangs up (never: None)."""

    prompt: int
    new_tokens: int
    leaves_at: int | None
    heard: int = 0


class Mayhem(Run):
    """Traffic on one engine, and what came of it."""

    def __init__(self, told: dict[str, Any], progress: Progress) -> None:
        super().__init__(told["order"], progress)
        self.draw = random.Random(told["seed"])
        self.seconds: float = told["seconds"]
        self.most_requests: int = told["requests"]
        self.prompts: list[list[int]] = told["expected"]["prompts"]
        self.right: list[list[int]] = told["expected"]["tokens"]
        self.live: dict[str, Client] = {}
        self.wrong: list[str] = []
        self.reset_at = FIRST_RESET_S

    def run(self) -> dict[str, Any]:
        """The storm and the calm after it. Returns the figures."""
        self.storm()
        self.progress.send("calm", requests=self.counts["requests"])
        idle, _ = self.go_idle()
        hits = self.recover()
        idle = self.go_idle()[0] and idle
        result = {"wrong": self.wrong, "idle": idle, "hit_tokens_in_calm": hits, "left_on_ranks": self.left_on_ranks()}
        return result | self.end()

    def storm(self) -> None:
        """Everything at once, for so long or until so many have come; then the last clients are served."""
        begun = time.monotonic()
        while True:
            now = time.monotonic() - begun
            if now < self.seconds and self.counts["requests"] < self.most_requests:
                self._come()
                self._reset(now)
            elif not self.live:
                return
            self._answer(self.step())
            self._leave()

    def recover(self) -> int:
        """Tokens hit in the store once it is calm; 0 if there are none within `RECOVERED_S`."""
        before, deadline = self.counters()["hit_tokens"], time.monotonic() + RECOVERED_S
        while not (hits := self.counters()["hit_tokens"] - before) and time.monotonic() < deadline:
            self.engine.reset_prefix_cache()  # vLLM's own cache only
            self._serve_all()
            self.go_idle()
        return hits

    def _serve_all(self) -> None:
        """Each prompt once more, by clients that stay."""
        for number in range(len(self.prompts)):
            self._send(str(number), Client(number, len(self.right[number]), None))
        while self.live:
            self._answer(self.step())

    def _come(self) -> None:
        """As many clients as may be there; an id comes back when vLLM has forgotten it."""
        while len(self.live) < OUTSTANDING:
            name = str(self.draw.randrange(IDS))
            if name in self.live or name in self.core.scheduler.requests:
                return
            prompt = min(self.draw.randrange(len(self.prompts)) for _ in range(2))  # some are asked for more often
            longest = len(self.right[prompt]) if self.draw.random() < 0.5 else SHORT
            new_tokens = self.draw.randint(1, longest)
            leaves_at = self.draw.randrange(new_tokens) if self.draw.random() < 0.25 else None
            self._send(name, Client(prompt, new_tokens, leaves_at))

    def _send(self, name: str, client: Client) -> None:
        self.add(name, self.prompts[client.prompt], client.new_tokens)
        self.live[name] = client
        self.counts["requests"] += 1

    def _answer(self, outputs: list[Any]) -> None:
        """What each client hears, word for word."""
        for output in outputs:
            client = self.live.get(output.request_id)
            if client is None:
                continue
            tokens = list(output.outputs[0].token_ids)
            client.heard = len(tokens)
            if tokens != self.right[client.prompt][: len(tokens)]:
                self._complain(f"prompt {client.prompt}: {tokens} is not what the engine without connector says")
            if output.finished:
                del self.live[output.request_id]
                self.counts["finished"] += 1
                if client.heard != client.new_tokens:
                    self._complain(f"prompt {client.prompt}: {client.heard} of {client.new_tokens} tokens")

    def _complain(self, text: str) -> None:
        self.counts["wrong"] += 1
        if len(self.wrong) < EXAMPLES:
            self.wrong.append(text)

    def _leave(self) -> None:
        """vLLM's front end aborts the request of a stream whose client has gone."""
        for name, client in list(self.live.items()):
            if client.leaves_at is not None and client.heard >= client.leaves_at and self.draw.random() < 0.3:
                self.engine.abort_request([name])
                del self.live[name]
                self.counts["vanished"] += 1

    def _reset(self, now: float) -> None:
        """All caches are reset under running requests; where vLLM refuses, again with the next step, as its API's user must."""
        if now < self.reset_at:
            return
        try:
            done = self.engine.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
        except RuntimeError:  # loads or pins hold blocks; everybody has been preempted by then
            done = False
        self.counts["resets" if done else "resets_refused"] += 1
        if done:
            self.reset_at = now + self.draw.uniform(0.5, 1.5) * RESET_EVERY_S

    def left_on_ranks(self) -> list[dict[str, int]]:
        """What the ranks still hold, once it is nothing, or after `FREE_BOUND_S`."""
        deadline = time.monotonic() + FREE_BOUND_S
        while True:
            left: list[dict[str, int]] = self.llm.collective_rpc("transfers_left")
            if not any(sum(rank.values()) for rank in left) or time.monotonic() > deadline:
                return left
            time.sleep(0.5)
