"""Generated histories through `Adapters` itself: adapters are added, replaced and rewritten while requests come and go.

The rule: blocks that get a salt were computed with the very weights that a new engine gives this salt.
"""

import itertools
import os
import shutil
from types import SimpleNamespace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from vllm.lora.request import LoRARequest

from kvledger.faults import Faults
from kvledger.identity.adapters import Adapters
from kvledger.identity.changes import Changes
from kvledger.scheduler.epochs import Epochs
from tests.unit.identity.engines import make_adapter
from tests.unit.identity.test_adapter_numbers import Rank

PATHS, CONTENTS = 2, 4
WEIGHTS = "adapter_model.safetensors"
SECONDS = itertools.count(1)


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    """The folder of each content, by the salt that a new engine gives it."""
    folders = [make_adapter(tmp_path_factory.mktemp("original"), scale=1.0 + n) for n in range(CONTENTS)]
    return {Adapters().salt(LoRARequest("style", 1, str(folder))): folder for folder in folders}


class Engine:
    """vLLM's cache of adapters beside `Adapters`. The rank's weights are the salt of what it has read."""

    def __init__(self, capacity, originals, folders):
        self.adapters, self.rank, self.originals, self.folders = Adapters(), Rank(capacity), originals, folders
        self.adapters.numbers.capacity = self.capacity = capacity
        self.rank._load_adapter = lambda lora: SimpleNamespace(id=lora.lora_int_id, path=self.on_disk[lora.lora_path])
        self.on_disk, self.requests, self.ids, self.shared = {}, [], itertools.count(), 0
        for path in range(PATHS):
            self.rewrite(path, path)

    def rewrite(self, path, content):
        salt, folder = list(self.originals)[content], self.folders[path]
        shutil.copytree(self.originals[salt], folder, dirs_exist_ok=True)
        os.utime(folder / WEIGHTS, (0, next(SECONDS)))  # the file system's clock is too coarse for this test
        self.on_disk[str(folder)] = salt

    def lora(self, path, number, inplace):
        return LoRARequest("style", number, str(self.folders[path]), load_inplace=inplace)

    def add(self, *which):
        self.rank.add_adapter(lora := self.lora(*which))
        self.adapters.added(lora)

    def remove(self, _path, number, _inplace):
        self.rank.remove_adapter(number)
        self.adapters.removed(number)

    def arrive(self, *which):
        request = SimpleNamespace(request_id=str(next(self.ids)), lora_request=self.lora(*which), num_output_tokens=0)
        self.requests.append(request)
        self.adapters.arrived(request)

    def chosen(self, mask):
        return [request for place, request in enumerate(self.requests) if mask >> place & 1]

    def step(self, mask):
        batch = self.chosen(mask)[: self.capacity]
        for request, weights in zip(batch, self.rank.compute([r.lora_request for r in batch]), strict=True):
            request.num_output_tokens += 1
            salt = self.adapters.salt(request.lora_request)
            assert salt in (None, weights), "one adapter's KV gets the key of another adapter"
            self.shared += salt is not None

    def end(self, mask):
        for request in self.chosen(mask):
            self.requests.remove(request)
            self.adapters.ended(request)

    def serve(self, *which):
        self.arrive(*which)
        self.step(newest := 1 << (len(self.requests) - 1))
        self.end(newest)


LORAS = (st.integers(0, PATHS - 1), st.integers(1, 2), st.booleans())
EVENTS = st.one_of(
    st.tuples(st.sampled_from(["add", "add", "arrive", "serve", "serve", "remove"]), *LORAS),
    st.tuples(st.just("add"), *LORAS),
    st.tuples(st.sampled_from(["step", "end"]), st.integers(1, 7)),
    st.tuples(st.just("rewrite"), st.integers(0, PATHS - 1), st.integers(0, CONTENTS - 1)),
)
ADDED = ("add", 0, 1, False)
BEGINNINGS = [[], [ADDED], [ADDED, ("rewrite", 0, 2)], [ADDED, ("arrive", 0, 1, False)]]


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return [tmp_path_factory.mktemp("adapter") for _ in range(PATHS)]


@settings(max_examples=400)
@given(st.integers(1, 2), st.sampled_from(BEGINNINGS), st.lists(EVENTS, min_size=1, max_size=6), st.tuples(*LORAS))
@example(2, [ADDED, ("rewrite", 0, 2)], [("add", 0, 2, True)], (0, 1, False))  # one path under two numbers
def test_blocks_get_only_the_salt_of_the_weights_that_computed_them(originals, folders, capacity, start, events, last):
    engine = Engine(capacity, originals, folders)
    for name, *arguments in (*start, *events, ("serve", *last), ("step", 7)):
        getattr(engine, name)(*arguments)


def test_an_orderly_update_keeps_sharing(originals, folders):
    engine = Engine(1, originals, folders)
    for path in (0, 1, 0):
        engine.add(path, 1, True)
        engine.serve(path, 1, False)
    assert engine.shared == 3


def test_new_weights_let_a_waiting_request_load_another_adapter_under_an_open_request(originals, folders):
    engine, faults = Engine(1, originals, folders), Faults("test")
    engine.add(0, 1, False)
    engine.arrive(0, 1, False)
    engine.arrive(1, 1, False)
    engine.rank.remove_adapter(1)
    Changes(engine.adapters, Epochs("", str, faults), faults).ranks_called("reload_weights", (), worked=True)
    engine.step(0b10)
    engine.step(0b01)
    assert engine.shared == 0
