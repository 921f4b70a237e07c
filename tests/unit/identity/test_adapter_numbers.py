"""Generated histories of adapters and requests, against the code with which vLLM's ranks choose an adapter (contract G26)."""

import copy
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from vllm.lora.model_manager import LRUCacheLoRAModelManager
from vllm.lora.request import LoRARequest
from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager
from vllm.utils.cache import LRUCache

from kvledger.identity.adapter_numbers import AdapterNumbers


class Model(LRUCacheLoRAModelManager):
    """vLLM's cache of adapters, without a model."""

    capacity = lora_slots = 0

    def __init__(self, capacity):
        self.capacity = self.lora_slots = capacity
        self._registered_adapters = LRUCache(capacity)

    def _add_adapter(self, lora):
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

    def remove(self, lora):
        self.rank.remove_adapter(lora.lora_int_id)
        self.given_up |= self.numbers.removed(lora.lora_int_id)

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

    def check_next_requests(self):
        """Whatever request came now for a loaded number, it would have the rank's adapter or be given up."""
        for number, held in self.rank._adapter_manager.list_adapters().items():
            for path in {"v1", "v2"} - {held.path} - self.given_up:
                assert path in copy.deepcopy(self.numbers).arrived("next", lora(path, number))

    def serve(self, lora):
        self.arrive(lora)
        self.finish(-1)

    def finish(self, chosen):
        self.step(chosen)
        self.end(chosen)


def lora(path, number=1, *, inplace=False):
    return LoRARequest("style", number, path, load_inplace=inplace)


V1, V2, UPDATE, OTHER = lora("v1"), lora("v2"), lora("v2", inplace=True), lora("other", 2)
BEGINNINGS = [[], [("add", V1)], [("add", V1), ("arrive", V1), ("add", UPDATE)]]
LORAS = st.builds(lora, st.sampled_from(["v1", "v2"]), st.integers(1, 3), inplace=st.booleans())
EVENTS = st.one_of(
    st.tuples(st.sampled_from(["add", "arrive", "serve", "remove"]), LORAS),
    st.tuples(st.sampled_from(["step", "end", "finish"]), st.integers(1, 7)),
)


@settings(max_examples=600)
@given(st.integers(1, 2), st.sampled_from(BEGINNINGS), st.lists(EVENTS, min_size=4, max_size=10))
def test_a_path_is_given_up_before_its_request_is_computed_with_another_adapter(capacity, beginning, events):
    engine = Engine(capacity)
    for name, argument in beginning + events:
        getattr(engine, name)(argument)
        engine.check_next_requests()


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
    engine = Engine(1)
    for name, argument in events:
        getattr(engine, name)(argument)
    assert engine.given_up == given_up
