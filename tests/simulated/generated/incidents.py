"""What happens to a whole engine or to the store while a request lives. Each incident is a generator that yields for a step."""

import contextlib
from collections import Counter
from collections.abc import Callable, Generator
from typing import Any

from vllm.v1.request import RequestStatus

from harness.faults import Fault, FaultyStore
from kvledger.mooncake.codes import Code
from kvledger.mooncake.native import MooncakeClient
from kvledger_conformance.suite.kvledger import HiddenObjects
from tests.simulated.generated.client import MOMENTS, Client
from tests.simulated.generated.story import Setup, Turn
from tests.simulated.generated.trainer import Steps, Trainer
from tests.simulated.generated.wall_clock import WallClock
from tests.simulated.published.trial import Objects

FULL_STEPS = 30
"""Other work fills the cache until vLLM preempts a request, but at most for so many steps."""


class Incidents:
    def __init__(self, setup: Setup, objects: Objects, hidden: HiddenObjects, clock: WallClock) -> None:
        self.seen: Counter[str] = Counter()
        self.has_store_failed = False
        self.trainers: list[Trainer] = []
        self._setup, self._objects, self._hidden = setup, objects, hidden
        self._clock = clock
        self._stores: list[FaultyStore] = []
        self._open: list[Steps] = []
        self._before_loads: list[Callable[[], None]] = []

    def connect_store(self, *arguments: Any, **options: Any) -> Any:
        client = MooncakeClient.connect(*arguments, **options)
        if not self._setup.failing_store:
            return client
        self._stores.append(FaultyStore(client))
        return self._stores[-1]

    @property
    def are_over(self) -> bool:
        return not self._open

    def add(self, client: Client) -> None:
        if client.turn.incident:
            self._open.append(self._happen(client))
        if client.turn.calls and client.turn.calls_at in MOMENTS:
            self._open += [self._call_later(client, self.trainers[engine]) for engine in client.turn.calls_to]

    def begin_calls(self, turn: Turn) -> Callable[[], bool]:
        """Returns a function that says whether the calls have ended."""
        begun = [self.trainers[engine].call(turn.calls) for engine in turn.calls_to]
        self._open += [steps for steps in begun if next(steps, "over") is None]
        return lambda: not any(steps in self._open for steps in begun)

    def step(self) -> None:
        self._open = [steps for steps in self._open if next(steps, "over") is None]

    def before_load(self) -> None:
        for action in self._before_loads:
            action()

    def _reach(self, client: Client, moment: str) -> Generator[None, None, bool]:
        """Returns False if the request ends before that moment."""
        while not MOMENTS[moment](client):
            if client.request.is_finished():
                return False
            yield
        return True

    def _call_later(self, client: Client, trainer: Trainer) -> Steps:
        is_in_time = yield from self._reach(client, client.turn.calls_at)
        self.seen[f"calls begin: {client.turn.calls_at if is_in_time else 'at the end of a request'}"] += 1
        yield from trainer.call(client.turn.calls)

    def _happen(self, client: Client) -> Steps:
        if not (yield from self._reach(client, client.turn.incident_at)):
            return
        self.seen[f"incidents: {client.turn.incident}"] += 1
        kind, _, how = client.turn.incident.partition("/")
        yield from getattr(self, f"_{kind.replace(' ', '_')}")(client, how)

    def _failed_step(self, client: Client, policy: str) -> Steps:
        client.engine.failure_policy = policy
        client.engine.has_lost_peer = True
        while client.engine.has_lost_peer and client.engine.is_busy:
            yield
        client.engine.has_lost_peer = False

    def _nan(self, client: Client, where: str) -> Steps:
        client.engine.runner.shows_nan = where == "output"
        client.engine.runner.nan_answers.append(client.answer)
        yield

    def _expiry(self, _client: Client, _how: str) -> Steps:
        self._clock.pass_deadlines()
        yield

    def _full_cache(self, client: Client, _how: str) -> Steps:
        before = client.pool.preemptions
        with client.pool.filled(client.turn.room):
            for _ in range(FULL_STEPS):
                yield
                if client.pool.preemptions > before:
                    break

    def _reset(self, client: Client, _how: str) -> Steps:
        yield from self.trainers[client.turn.engine].call([client.turn.incident])

    _pause = _reset

    def _failing_store(self, client: Client, operation: str) -> Steps:
        """Some keys of each call fail, and so a job can succeed in part."""
        self.has_store_failed = True
        with contextlib.ExitStack() as stack:
            for store in self._stores:
                store.add(Fault(operation=operation, code=Code.INTERNAL_ERROR, positions=frozenset({1, 4})))
                stack.callback(store.clear)
            while client.engine.is_busy:
                yield

    def _lost_object(self, client: Client, _how: str) -> Steps:
        """The store loses the objects of a load's last block between the lookup and the load."""

        def lose() -> None:
            if client.request.status is not RequestStatus.WAITING_FOR_REMOTE_KVS:
                return
            last = client.request.num_computed_tokens // client.engine.model.hash_tokens
            for block_hash in client.request.block_hashes[last - 1 : last]:
                for keys in self._objects.keys_by_group().values():
                    for key in filter(lambda key, name=block_hash: name.hex() in self._hidden.plain_key(key), keys):
                        self._objects.remove(key)
                        self.has_store_failed = True
                        self.seen["store: objects lost before their load"] += 1

        self._before_loads.append(lose)
        while not client.request.is_finished():
            yield
        self._before_loads.remove(lose)
