"""Updates of different kinds that follow each other, on two ranks with two adapters. The ranks' digests are plain words."""

import itertools
from types import SimpleNamespace

import pytest

from kvledger.identity.rank_weights import AdapterDigests, Reading
from kvledger.scheduler.epochs import UNTOLD
from kvledger.vllm_glue import engine as glue
from tests.support.ledgers import make_ledger
from tests.unit.identity.follower import make_weights

LORAS = {
    number: SimpleNamespace(lora_int_id=number, lora_path=f"no files {number}", load_inplace=False) for number in (1, 2)
}
EITHER_RANK = pytest.mark.parametrize("rank", [0, 1])


class Engine:
    """Stands for vLLM's engine core and its executor. A trainer has already written both adapters."""

    def __init__(self, run: str = "") -> None:
        self.model_executor = self
        self.readings = [Reading(parameters="start"), Reading(parameters="start")]
        self.is_paused = False
        self.version = UNTOLD
        self.outdated: set[str] = set()
        self.ledger = make_ledger()
        self.scheduler = SimpleNamespace(encoder_cache_manager=None)
        facts = glue.Facts(ranks=2, adapters=SimpleNamespace(max_cpu_loras=2, max_loras=2))
        grades = SimpleNamespace(outdate=lambda: self.outdated.add("all"), outdate_adapters=self.outdated.update)
        self.changes = make_weights(glue.Engine(facts, self), grades=grades, training_run=run)
        self.adapters, self.epochs = self.changes.adapters, self.changes.epochs
        for number, rank in itertools.product(LORAS, range(2)):
            self.write_adapter(number, f"start {number}", rank)
        self.serve()

    def collective_rpc(self, _question, _timeout_s, arguments):
        return [(arguments[0], reading) for reading in self.readings]

    def get_weight_version(self) -> str:
        return self.version

    def is_scheduler_paused(self) -> bool:
        return self.is_paused

    def call(self, method: str, *arguments, rank=1, worked=True, **changed) -> None:
        assert self.changes.before_call(method, arguments)
        self.readings[rank] = self.readings[rank]._replace(**changed)
        self.changes.ranks_called(method, arguments, worked)

    def write_adapter(self, number: int, content: str, rank=1) -> None:
        held = {**self.readings[rank].adapters, number: AdapterDigests(content, content)}
        self.call("an_extension", rank=rank, adapters=held)

    def reset(self, *, paused: bool) -> None:
        self.is_paused = paused
        self.changes.hint()
        self.epochs.reset(refused=False)
        self.is_paused = False

    def serve(self) -> dict[str, object]:
        """Returns what names the KV of all requests, and of each adapter. `outdated` has the same keys."""
        self.outdated.clear()
        if epoch := self.changes.follow(self.ledger, admitting=True):
            self.ledger.reset(epoch.name, refused=epoch.mute)
        return {"all": self.ledger.epoch} | {lora.lora_path: self.adapters.salt(lora) for lora in LORAS.values()}

    def renamed_by(self, *events: str) -> set[str]:
        """Also checks that exactly the KV with a new name is outdated."""
        before = self.serve()
        for event in events:
            EVENTS[event](self)
        after = self.serve()
        assert None not in after.values()
        assert self.outdated == {name for name in after if after[name] != before[name]}
        return set(self.outdated)


EVENTS = {
    "weights": lambda engine: engine.call("update_weights", parameters="new"),
    "failed update": lambda engine: engine.call("update_weights", rank=0, worked=False, parameters="half"),
    "scales": lambda engine: engine.call("an_extension", buffers="new", others="new"),
    "adapter 1": lambda engine: engine.write_adapter(1, "new 1", rank=0),
    "adapter 2": lambda engine: engine.write_adapter(2, "new 2"),
    "equal weights": lambda engine: engine.call("reload_weights"),
    "encoder reset": lambda engine: engine.call("reset_encoder_cache"),
    "pause": lambda engine: engine.reset(paused=True),
    "sleep": lambda engine: (engine.call("sleep", 1), engine.call("wake_up")),
    "local reset": lambda engine: engine.changes.hint(),
    "bare reset": lambda engine: engine.reset(paused=False),
    "invisible change": lambda engine: engine.call("an_extension"),
}
UPDATES = {"weights": "all", "failed update": "all", "scales": "all"} | {
    f"adapter {number}": lora.lora_path for number, lora in LORAS.items()
}
"""With the KV that each renames."""
HARMLESS = ["equal weights", "encoder reset", "pause", "sleep", "local reset"]


def renamed(*events: str) -> set[str]:
    return {UPDATES[event] for event in events if event in UPDATES}


@pytest.mark.parametrize("first", [*UPDATES, *HARMLESS])
def test_two_events_give_the_same_keys_in_either_order_and_with_a_request_between_them(first):
    for second in (event for event in [*UPDATES, *HARMLESS] if event != first):
        at_once, in_turn = Engine(), Engine()
        assert at_once.renamed_by(first, second) == renamed(first, second), second
        assert [in_turn.renamed_by(second), in_turn.renamed_by(first)] == [renamed(second), renamed(first)], second
        assert at_once.serve() == in_turn.serve(), second


@pytest.mark.parametrize("harmless", HARMLESS)
def test_no_harmless_event_before_or_after_it_hides_an_invisible_change(harmless):
    for events in itertools.permutations(["invisible change", harmless]):
        engine = Engine()
        assert (engine.renamed_by(*events), engine.epochs.is_isolated) == ({"all"}, True), events


@pytest.mark.parametrize("isolation", ["invisible change", "bare reset"])
@pytest.mark.parametrize("update", ["weights", "adapter 1"])
def test_an_earlier_update_does_not_prevent_an_isolation_and_a_later_update_ends_it(update, isolation):
    engine = Engine()
    epochs, alone = [engine.ledger.epoch], []
    engine.renamed_by("adapter 2")
    for event in (isolation, update, isolation):
        engine.renamed_by(event)
        epochs.append(engine.ledger.epoch)
        alone.append(engine.epochs.is_isolated)
    assert (alone, len(set(epochs))) == ([True, False, True], 4)


def test_a_new_version_does_not_hide_an_invisible_change():
    engine = Engine()
    engine.call("an_extension")
    engine.version = "2"
    engine.serve()
    assert engine.epochs.is_isolated


@pytest.mark.parametrize("write", ["weights", "scales", "invisible change"])
@pytest.mark.parametrize("serves_between", [False, True])
def test_a_version_does_not_name_what_is_written_after_it(write, serves_between):
    engine, replica = Engine("run"), Engine("run")
    for one in (engine, replica):
        one.reset(paused=True)
        one.version = "2"
    named = replica.serve()
    if serves_between:
        assert engine.serve() == named
    EVENTS[write](engine)
    assert engine.serve()["all"] not in ("", named["all"])
    assert engine.outdated == {"all"}


def test_other_connectors_are_trusted_after_a_version_but_not_after_the_updates_around_it():
    engine = Engine("run")
    engine.renamed_by("weights")
    assert not engine.epochs.trusts_siblings
    engine.reset(paused=True)
    engine.version = "2"
    engine.serve()
    assert engine.epochs.trusts_siblings
    engine.renamed_by("scales")
    assert not engine.epochs.trusts_siblings


@EITHER_RANK
@pytest.mark.parametrize("has_failed", [False, True], ids=["in part", "at all"])
@pytest.mark.parametrize(("then", "stays_alone"), [("start", True), ("new", False)])
def test_one_rank_that_cannot_be_read_isolates_the_engine_until_it_shows_new_weights(
    rank, has_failed, then, stays_alone
):
    engine = Engine()
    engine.call("update_weights", rank=rank, parameters="some", unreadable="the test says so", has_failed=has_failed)
    engine.serve()
    assert engine.epochs.is_isolated
    engine.call("update_weights", rank=rank, parameters=then, unreadable="", has_failed=False)
    engine.serve()
    assert engine.epochs.is_isolated == stays_alone


@EITHER_RANK
@pytest.mark.parametrize(("lost", "kept"), [(1, 2), (2, 1)])
def test_only_the_adapter_that_one_rank_has_lost_has_no_name(rank, lost, kept):
    engine = Engine()
    before = engine.serve()
    engine.call("reload_weights", rank=rank, adapters={kept: engine.readings[rank].adapters[kept]})
    assert engine.serve() == before | {LORAS[lost].lora_path: None}
    assert engine.outdated == {LORAS[lost].lora_path}


def test_a_write_outdates_each_path_of_its_adapter():
    engine = Engine()
    engine.adapters.salt(SimpleNamespace(lora_int_id=1, lora_path="another path"))
    engine.write_adapter(1, "new")
    engine.serve()
    assert engine.outdated == {LORAS[1].lora_path, "another path"}


def test_other_connectors_stay_distrusted_for_a_written_path_after_another_adapter_is_written():
    engine = Engine()
    engine.renamed_by("adapter 1")
    engine.renamed_by("adapter 2")
    engine.call("remove_lora", 1)
    assert engine.adapters.written.has(LORAS[1])


def test_each_adapter_that_a_step_has_loaded_is_read():
    engine = Engine()
    loras = [SimpleNamespace(lora_int_id=number, load_inplace=False) for number in (3, 4)]
    asked = []
    engine.collective_rpc = lambda _question, _timeout_s, arguments: asked.append(arguments[1:]) or []
    requests = [SimpleNamespace(lora_request=lora) for lora in (None, loras[0], LORAS[1], loras[1], None)]
    engine.changes.step_ended(SimpleNamespace(scheduled_new_reqs=requests))
    assert asked == [("adapters", {3, 4})]
