"""Every history of a few adapters and requests, against the code with which vLLM's ranks choose an adapter (contract G26)."""

import contextlib
import itertools
from collections import deque
from types import SimpleNamespace

import pytest
from vllm.lora.model_manager import LRUCacheLoRAModelManager
from vllm.lora.request import LoRARequest
from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager
from vllm.utils.cache import LRUCache

from kvledger.identity.adapter_numbers import AdapterNumbers


class Model(LRUCacheLoRAModelManager):
    """vLLM's cache of adapters, without a model."""

    capacity = lora_slots = 0
    refuses = False

    def __init__(self, capacity):
        self.capacity = self.lora_slots = capacity
        self._registered_adapters = LRUCache(capacity)

    def _add_adapter(self, lora):
        if self.refuses:
            raise ValueError("the adapter does not fit the model")
        self._registered_adapters[lora.id] = lora

    def activate_adapter(self, lora_id):
        self._registered_adapters.touch(lora_id)

    def deactivate_adapter(self, lora_id):
        pass


class Rank(LRUCacheWorkerLoRAManager):
    """An adapter's weights are its path."""

    def __init__(self, capacity):
        self._adapter_manager = Model(capacity)

    def _load_adapter(self, lora_request):
        return SimpleNamespace(id=lora_request.lora_int_id, path=lora_request.lora_path)

    def fail_to_add(self, lora):
        """The adapter can be read, but does not fit the model. vLLM has made room for it by then."""
        self._adapter_manager.refuses = True
        with contextlib.suppress(ValueError):
            self.add_adapter(lora)
        self._adapter_manager.refuses = False

    def compute(self, loras):
        self._apply_adapters(loras)
        return [self._adapter_manager.get_adapter(lora.lora_int_id).path for lora in loras]


class Engine:
    def __init__(self, capacity):
        self.rank, self.numbers = Rank(capacity), AdapterNumbers()
        self.numbers.capacity = capacity
        self.requests, self.computed, self.given_up, self.arrivals = {}, set(), set(), 0

    def add(self, lora):
        self.rank.add_adapter(lora)
        self.given_up |= self.numbers.added(lora)

    def add_fails_here(self, lora):
        self.rank.fail_to_add(lora)
        self.given_up |= self.numbers.failed_to_add(lora)

    def add_fails_elsewhere(self, lora):
        self.rank.add_adapter(lora)
        self.given_up |= self.numbers.failed_to_add(lora)

    def remove(self, lora):
        self.rank.remove_adapter(lora.lora_int_id)
        self.given_up |= self.numbers.removed(lora.lora_int_id)

    def new_weights(self, _):
        self.rank._adapter_manager._registered_adapters.clear()
        self.given_up |= self.numbers.may_be_dropped()

    def arrive(self, lora):
        self.arrivals += 1
        self.requests[str(self.arrivals)] = lora
        self.given_up |= self.numbers.arrived(str(self.arrivals), lora)

    def step(self, chosen):
        batch = [name for place, name in enumerate(self.requests) if chosen >> place & 1][: self.numbers.capacity]
        for name, weights in zip(batch, self.rank.compute([self.requests[name] for name in batch]), strict=True):
            assert weights == self.requests[name].lora_path or self.requests[name].lora_path in self.given_up
            self.computed.add(name)

    def end(self, chosen):
        for name in [name for place, name in enumerate(self.requests) if chosen >> place & 1]:
            lora = self.requests.pop(name)
            self.numbers.ended(name, lora, ran_alone=name in self.computed and lora.lora_path not in self.given_up)

    def state(self):
        """All that decides the future. Requests count by their place, not by their id."""
        places = {name: place for place, name in enumerate(self.requests)}

        def frozen(value):
            if isinstance(value, dict):
                return frozenset((key, frozen(one)) for key, one in value.items())
            return frozenset(places.get(one, one) for one in value) if isinstance(value, set) else value

        cache = self.rank._adapter_manager._registered_adapters
        return (
            tuple((number, cache.cache[number].path) for number in cache.order),
            tuple(
                (r.lora_path, r.lora_int_id, r.load_inplace, name in self.computed) for name, r in self.requests.items()
            ),
            frozen(self.given_up),
            self.numbers._evicts,
            frozen(
                {n: tuple(frozen(getattr(one, f)) for f in one.__slots__) for n, one in self.numbers._numbers.items()}
            ),
        )

    def serve(self, lora):
        self.arrive(lora)
        self.finish(-1)

    def finish(self, chosen):
        self.step(chosen)
        self.end(chosen)


def lora(path, number=1, *, inplace=False):
    return LoRARequest("style", number, path, load_inplace=inplace)


V1, V2, UPDATE, OTHER = lora("v1"), lora("v2"), lora("v2", inplace=True), lora("other", 2)
PATHS = ("v1", "v2")


def after(capacity, events):
    engine = Engine(capacity)
    for name, argument in events:
        getattr(engine, name)(argument)
    return engine


@pytest.mark.long
@pytest.mark.parametrize(
    ("capacity", "numbers", "requests", "failures"),
    [
        (1, 1, 2, True),
        (1, 2, 1, False),
        (2, 2, 1, False),
        pytest.param(1, 2, 1, True, marks=pytest.mark.deep),
        pytest.param(2, 2, 1, True, marks=pytest.mark.deep),
        pytest.param(1, 2, 2, False, marks=pytest.mark.deep),
    ],
)
def test_a_path_is_given_up_before_its_request_is_computed_with_another_adapter(capacity, numbers, requests, failures):
    """Visits every state with at most so many open requests. `Engine.step` has the check."""
    kinds = itertools.product(PATHS, range(1, numbers + 1), (False, True))
    loras = [lora(path, number, inplace=inplace) for path, number, inplace in kinds]
    adds = ("add", "add_fails_here", "add_fails_elsewhere") if failures else ("add",)
    calls = [("new_weights", None), *itertools.product(adds, loras)]
    calls += [("remove", lora("any", number)) for number in range(1, numbers + 1)]
    seen, left = set(), deque([([], 0)])
    while left:
        history, unfinished = left.popleft()
        arrivals = [("arrive", one) for one in loras if unfinished < requests]
        for event in (*calls, *arrivals, *itertools.product(("step", "end"), range(1, 1 << unfinished))):
            try:
                engine = after(capacity, events := [*history, event])
            except AssertionError:
                pytest.fail(f"a request is computed with another adapter after {events}")
            if len(engine.given_up) < len(PATHS) and (state := engine.state()) not in seen:
                seen.add(state)
                left.append((events, len(engine.requests)))
    assert len(seen) > 1000, "the search has ended early"


@pytest.mark.parametrize(
    ("events", "given_up"),
    [
        (
            [
                ("add", V1),
                ("serve", V1),
                ("add", UPDATE),
                ("serve", V2),
                ("add", lora("v1", inplace=True)),
                ("serve", V1),
            ],
            set(),
        ),
        ([("add", V1), ("arrive", V1), ("add", UPDATE), ("serve", V2)], {"v1"}),
        ([("serve", V1), ("serve", UPDATE), ("serve", V2)], set()),
        ([("serve", V1), ("remove", V1), ("serve", V2), ("serve", OTHER), ("serve", V2)], set()),
        ([("add", V1), ("arrive", V1), ("add", UPDATE), ("add", OTHER), ("serve", V2)], {"v1", "v2"}),
    ],
    ids=["update and rollback", "update under load", "update by a request", "number used again", "eviction under load"],
)
def test_usual_updates_lose_only_what_they_must(events, given_up):
    assert after(1, events).given_up == given_up
