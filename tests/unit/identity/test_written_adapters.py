"""Drawn histories in which calls write adapters into vLLM's own cache of adapters, among all other events of adapters."""

import random
from collections import defaultdict
from types import SimpleNamespace

import pytest

from kvledger.identity.rank_weights import AdapterDigests
from kvledger.identity.ranks import Ranks
from tests.unit.identity import test_adapter_histories as histories

originals = histories.originals
folders = histories.folders

ADDS = ["add", *histories.FAILING_ADDS]
EVENTS = [
    *ADDS,
    "remove",
    *histories.FAILING_REMOVES,
    "arrive",
    "abort",
    "probe",
    "drop",
    "blind",
    *["write", "serve"] * 4,
]


class Readable(Ranks):
    are_readable = True
    are_comparable = True
    is_in_process = False
    is_blind = False

    def are_paused(self):
        return True

    def read(self, **_):
        return None

    def read_adapters(self, numbers=None):
        held = {number: lora.path.hex() for number, lora in self.manager.list_adapters().items()}
        wanted = held.keys() & (held if numbers is None else numbers)
        return None if self.is_blind else {number: AdapterDigests(held[number], held[number]) for number in wanted}


class Engine(histories.Engine):
    """`cached` has, by path, the weights of vLLM's blocks that are not outdated."""

    def __init__(self, capacity, originals, folders):
        super().__init__(capacity, originals, folders, SimpleNamespace(outdate_adapters=self.outdate))
        self.ranks = Readable(self.changes._context.engine)
        self.ranks.manager = self.rank._adapter_manager
        self.changes.start(self.ranks, SimpleNamespace(max_cpu_loras=capacity, max_loras=capacity))
        self.cached = defaultdict(set)
        self.by_digest = 0

    def outdate(self, paths):
        for path in paths:
            self.cached[path].clear()

    def act(self, event, *which):
        if event in ADDS:
            self.changes.before_call("add_lora", ())
        getattr(self, event)(*which)

    def probe(self, *_):
        self.changes.before_call(print, ())
        self.changes.ranks_called(print, (), worked=True)

    def blind(self, *_):
        self.ranks.is_blind = not self.ranks.is_blind

    def drop(self, _path, number, _inplace):
        self.probe()
        self.rank.remove_adapter(number)

    def write(self, content, number, _inplace):
        self.probe()
        self.replace(content, number)

    def write_and_reset(self, content, number, _inplace):
        self.replace(content, number)
        self.changes.hint()

    def replace(self, content, number):
        self.rank.remove_adapter(number)
        if len(self.ranks.manager) == self.capacity:
            self.ranks.manager.remove_oldest_adapter()
        self.ranks.manager.add_adapter(SimpleNamespace(id=number, path=bytes([content])))

    def step(self, mask):
        self.changes.compare_adapters()
        loras = [request.lora_request for request in self.chosen(mask)[: self.capacity]]
        for lora, weights in zip(loras, self.rank.compute(loras), strict=True):
            self.cached[lora.lora_path].add(weights)
            if salt := self.adapters.salt(lora):
                assert all(salt in (used, used.hex().encode()) for used in self.cached[lora.lora_path]), "wrong KV"
                self.by_digest += salt != weights
        self.adapters.written.loaded(loras)


@pytest.mark.parametrize("place", ["server", "program"])
def test_blocks_get_only_the_salt_of_the_adapter_that_computed_them(originals, folders, caplog, place):
    events = EVENTS if place == "server" else [*EVENTS, *["write_and_reset"] * 4]
    caplog.set_level("ERROR", "kvledger.identity")
    by_digest = 0
    for seed in range(1000):
        chance = random.Random(seed)
        engine = Engine(chance.randint(1, 2), originals, folders)
        engine.ranks.is_in_process = place == "program"
        history = []
        try:
            for _ in range(12):
                history.append(
                    (chance.choice(events), chance.randrange(2), chance.randint(1, 2), chance.random() < 0.2)
                )
                if chance.random() < 0.2:
                    history[-1] = chance.choice([("step", 3), ("end", 1), ("rewrite", 0, chance.randrange(4))])
                engine.act(*history[-1])
        except AssertionError as error:
            raise AssertionError(f"wrong KV with {engine.capacity} slots after {history}") from error
        by_digest += engine.by_digest
    assert by_digest > 100


@pytest.mark.parametrize("with_requests", [False, True])
def test_new_files_under_the_old_path_are_named_by_their_digest(originals, folders, with_requests):
    engine = Engine(1, originals, folders)
    for content in range(3):
        engine.rewrite(0, content)
        engine.act("add", 0, 1, True)
        engine.serve(0, 1, False)
        if with_requests:
            engine.arrive(0, 1, False)
    assert engine.by_digest == 2


def test_a_request_that_ends_right_after_a_probe_still_has_its_salt(originals, folders):
    engine = Engine(1, originals, folders)
    engine.serve(0, 1, False)
    engine.probe()
    assert engine.adapters.salt(engine.lora(0, 1, False)) in originals
