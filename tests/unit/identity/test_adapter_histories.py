"""Generated histories through `Adapters` itself: adapters are added, replaced and rewritten while requests come and go.

A call to the ranks may fail before it has changed anything, half way, or only on another rank.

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

from kvledger.identity.adapters import Adapters
from tests.unit.identity.engines import make_adapter
from tests.unit.identity.follower import make_weights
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

    def __init__(self, capacity, originals, folders, grades=None):
        self.changes = make_weights(grades=grades)
        self.adapters = self.changes.adapters
        self.rank, self.originals, self.folders = Rank(capacity), originals, folders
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
        self.changes.ranks_called("add_lora", (lora,), worked=True)

    def add_fails_at_once(self, *which):
        self.changes.ranks_called("add_lora", (self.lora(*which),), worked=False)

    def add_fails_half_way(self, *which):
        self.rank.fail_to_add(lora := self.lora(*which))
        self.changes.ranks_called("add_lora", (lora,), worked=False)

    def add_fails_elsewhere(self, *which):
        self.rank.add_adapter(lora := self.lora(*which))
        self.changes.ranks_called("add_lora", (lora,), worked=False)

    def remove(self, _path, number, _inplace):
        self.rank.remove_adapter(number)
        self.changes.ranks_called("remove_lora", (number,), worked=True)

    def remove_fails_at_once(self, _path, number, _inplace):
        self.changes.ranks_called("remove_lora", (number,), worked=False)

    def remove_fails_elsewhere(self, _path, number, _inplace):
        self.rank.remove_adapter(number)
        self.changes.ranks_called("remove_lora", (number,), worked=False)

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

    def abort(self, *which):
        """A request ends before its first step."""
        self.arrive(*which)
        self.end(1 << (len(self.requests) - 1))


LORAS = (st.integers(0, PATHS - 1), st.integers(1, 2), st.booleans())
FAILING_ADDS = ["add_fails_at_once", "add_fails_half_way", "add_fails_elsewhere"]
FAILING_REMOVES = ["remove_fails_at_once", "remove_fails_elsewhere"]
EVENTS = st.one_of(
    st.tuples(st.sampled_from(["add", "add", "arrive", "serve", "serve", "abort", "remove"]), *LORAS),
    st.tuples(st.sampled_from(FAILING_ADDS + FAILING_REMOVES), *LORAS),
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
@example(1, [("serve", 0, 1, False)], [("rewrite", 0, 2), ("add", 0, 1, True), ("rewrite", 0, 0)], (0, 1, False))
def test_blocks_get_only_the_salt_of_the_weights_that_computed_them(originals, folders, capacity, start, events, last):
    engine = Engine(capacity, originals, folders)
    for name, *arguments in (*start, *events, ("serve", *last), ("step", 7)):
        getattr(engine, name)(*arguments)


def test_no_two_events_give_blocks_the_salt_of_other_weights(originals, folders):
    """A random search seldom draws the one pair that matters, so this search tries every pair."""
    loras = [(path, 1, inplace) for path in range(PATHS) for inplace in (False, True)] + [(1, 2, False)]
    events = [(name, *lora) for name in ("add", "serve", "abort", *FAILING_ADDS) for lora in loras]
    events += [(name, 0, 1, False) for name in ("remove", *FAILING_REMOVES)] + [("rewrite", 1, 2)]
    for pair in itertools.product(events, repeat=2):
        engine = Engine(1, originals, folders)
        history = (ADDED, *pair, ("serve", 1, 1, False), ("serve", 0, 1, False), ("serve", 1, 2, False))
        try:
            for name, *arguments in history:
                getattr(engine, name)(*arguments)
        except AssertionError:
            pytest.fail(f"one adapter's KV gets the key of another adapter in {history}")


def test_a_failed_add_under_a_new_number_costs_no_hits(originals, folders, tmp_path):
    """As when somebody asks vLLM's server for an adapter whose files have not arrived yet, and tries again later."""
    engine = Engine(2, originals, folders)
    engine.add(0, 1, False)
    shutil.move(folders[1], tmp_path / "on its way")
    engine.add_fails_at_once(1, 2, False)
    shutil.move(tmp_path / "on its way", folders[1])
    engine.add(1, 3, False)
    engine.serve(0, 1, False)
    engine.serve(1, 3, False)
    assert engine.shared == 2


@pytest.mark.parametrize("arguments", [(), ("no adapter",)])
def test_a_call_that_fails_for_its_arguments_keeps_its_own_error(originals, folders, arguments):
    engine = Engine(1, originals, folders)
    engine.changes.ranks_called("add_lora", arguments, worked=False)
    engine.serve(0, 1, False)
    assert engine.shared == 1


def test_an_orderly_update_keeps_sharing(originals, folders):
    engine = Engine(1, originals, folders)
    for path in (0, 1, 0):
        engine.add(path, 1, True)
        engine.serve(path, 1, False)
    assert engine.shared == 3


def test_new_weights_let_a_waiting_request_load_another_adapter_under_an_open_request(originals, folders):
    engine = Engine(1, originals, folders)
    engine.add(0, 1, False)
    engine.arrive(0, 1, False)
    engine.arrive(1, 1, False)
    engine.rank.remove_adapter(1)
    engine.changes.ranks_called("reload_weights", (), worked=True)
    engine.step(0b10)
    engine.step(0b01)
    assert engine.shared == 0
