"""What users expect of an engine under load: the hits of a large cache, and short waits. For shapes with `token_s`.

The steps of such an engine take a realistic time. So a connector that measures time sees what it would see on a busy GPU.
"""

from dataclasses import dataclass

from vllm.v1.request import Request, RequestStatus

from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.engine.forward import Flight

FIXED_TOKENS = 10
"""The fixed cost of a step that computes, as a number of tokens."""
FIRST_IDLE_S, WAITED_IDLE_S, LONGEST_IDLE_S = 0.001, 0.25, 5.0
"""Steps that compute nothing take longer and longer, so that a script gets to the connector's time limits. They stay shorter
while a request waits, because that wait is measured. `verbs.IDLE_STEPS` of them outlast a quarantine of two minutes."""
SAVE_STEPS = 4
"""Steps after a request's end within which its blocks must be in the store."""
HEALTHY_WAIT_S = 0.5
"""Longest time for which an engine may compute nothing while a request waits and the store works."""


@dataclass
class _Open:
    request: Request
    hit: int
    """Tokens that the request must not compute."""
    counts: bool
    """Whether the store has worked since the request came."""
    waited_s: float = 0.0
    ended_at: int | None = None


class Expectations:
    """Watches each step of one engine, and passes its time. `longest_wait_s` applies while the store fails.

    Unless the expectations are `binding`, hits and waits are only counted.
    """

    def __init__(self, engine: Engine, longest_wait_s: float, *, binding: bool = True) -> None:
        self._engine = engine
        self._binding = binding
        self._longest_wait_s = longest_wait_s
        self._open: list[_Open] = []
        self._stored: list[tuple[int, ...]] = []
        self._idle_steps = 0
        self.healthy = True
        self.hits = 0
        """Requests that had to hit, and did."""
        self.longest_wait_s = 0.0

    def disturb(self) -> None:
        """The store fails, or forgets. No hit is expected of anything until `healthy` is set again."""
        self.healthy = False
        self._stored.clear()
        for one in self._open:
            one.hit, one.counts = 0, False

    def arrived(self, request: Request, *, was_idle: bool) -> None:
        """A request has come. It must hit what earlier requests have had the time to store."""
        for one in [one for one in self._open if one.request.is_finished()]:
            if was_idle or (one.ended_at is not None and self._engine.steps > one.ended_at + SAVE_STEPS):
                self._open.remove(one)
                if one.counts and one.request.status is not RequestStatus.FINISHED_ABORTED:
                    self._stored.append(self._stored_tokens(one.request))
        self._idle_steps = 0
        prompt = tuple(request.prompt_token_ids)
        hit = max((self._hit(prompt, stored) for stored in self._stored), default=0)
        self._open.append(_Open(request, hit, self.healthy))

    def _stored_tokens(self, request: Request) -> tuple[int, ...]:
        shape = self._engine.shape
        answers = dict(shape.settings).get("save_decode_cache") and not shape.windows
        return tuple(request.all_token_ids[:-1] if answers else request.prompt_token_ids)

    def _hit(self, prompt: tuple[int, ...], stored: tuple[int, ...]) -> int:
        """The least that vLLM's own cache would hit, if it were large enough.

        With windows or states vLLM keeps only the end of a prompt. With a draft model it drops the last block of a hit.
        """
        shape = self._engine.shape
        size, dropped = shape.block_size, shape.block_size * shape.draft
        most = min(len(stored), len(prompt) - 1)  # the last token is always computed
        common = next((i for i in range(most) if prompt[i] != stored[i]), most)
        end = (len(stored) - 1) // size * size if shape.windows else common // size * size
        return max(0, end - dropped) if end <= common else 0

    def launched(self, flight: Flight) -> None:
        """vLLM has scheduled a step."""
        engine, starts = self._engine, {id(work.request): work.start for work in flight.works}
        waiting = [one for one in self._open if not one.request.is_finished()]
        seconds = self._seconds(flight, waited_for=bool(waiting))
        before = engine.clock.now
        engine.let_time_pass(seconds)
        for one in waiting:
            if id(one.request) in starts:
                self._check_hit(one, starts[id(one.request)])
            elif not starts:
                self._check_wait(one, engine.clock.now - before)
        for one in self._open:
            if one.ended_at is None and one.request.is_finished():
                one.ended_at = engine.steps

    def _seconds(self, flight: Flight, *, waited_for: bool) -> float:
        tokens: int = flight.output.total_num_scheduled_tokens
        self._idle_steps = 0 if tokens else self._idle_steps + 1
        if tokens:
            return (FIXED_TOKENS + tokens) * self._engine.shape.token_s
        growing = FIRST_IDLE_S * 3.0 ** min(max(0, self._idle_steps - 4), 10)
        return min(growing, WAITED_IDLE_S if waited_for else LONGEST_IDLE_S)

    def _check_hit(self, one: _Open, start: int) -> None:
        hit, one.hit, one.waited_s = one.hit, 0, 0.0
        self.hits += 0 < hit <= start
        if self._binding and start < hit:
            what = f"{one.request.request_id} hits {start} tokens, and a large cache would have had {hit}"
            self._engine.breach("store-is-used", what)

    def _check_wait(self, one: _Open, seconds: float) -> None:
        if any(operation.startswith("copy") for _, operation, _ in self._engine.world.gates):
            return  # the GPU hangs, and no connector can help that
        one.waited_s += seconds
        self.longest_wait_s = max(self.longest_wait_s, one.waited_s)
        if self._binding and one.waited_s > (HEALTHY_WAIT_S if one.counts else self._longest_wait_s):
            what = f"{one.request.request_id} has waited for {one.waited_s:.1f} s while the engine computed nothing"
            self._engine.breach("bounded-pins", what)
