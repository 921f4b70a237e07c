"""Along every edge of `spec/models/Epochs.tla`, `scheduler/epochs.py` chooses the model's epoch."""

import copy
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from conformance.tla import graph, tlc
from kvledger.identity.ranks import Content
from kvledger.keys import fingerprint
from kvledger.runtime.faults import Faults
from kvledger.scheduler.epochs import Epochs

RESETS = {"Reset", "RemoteReset", "Pause", "ResetRefused"}
HINTS = {"ResetSparesConnector", "ServerResets", "IdleWrite"}
REQUESTS = {"Request", "BlindRequest", "Step"}


def content_of(model: str, reads: str) -> Content | None:
    """The model's `Visible`."""
    looks = {"steered": "start", "v2": "v1" if reads == "some" else "v2"}
    return None if reads == "none" else Content(looks.get(model, model), "", is_complete=reads == "all")


def name_of(state: dict[str, Any]) -> str | None:
    """The model's epoch as it stands in the keys. None is private."""
    how, weights = state["epoch"]
    if how == "private":
        return None
    facts = {"weights": weights} if how == "version" else {"content": [weights, ""]}
    return "" if how == "start" else fingerprint({"run": "run" * state["run"]} | facts)


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> graph.Graph:
    folder = tmp_path_factory.mktemp("tlc")
    module, config, dot = tlc.find("Epochs.tla"), tlc.find("Epochs.cfg").read_text(), folder / "graph.dot"
    dump = ["-dump", "dot,actionlabels", str(dot)]
    output, code = tlc.launch(module, config, folder, timeout_s=600, short=True, options=dump)
    assert code == 0, output
    return graph.load("Epochs", dot.read_text())


class Vllm:
    """The model's state and step, as the code can ask for them."""

    obstacle = "the model says so"

    def go_to(self, state: dict[str, Any], step: str = "") -> None:
        self.state = state
        self.step = step
        self.are_readable = state["reads"] == "all"
        self.are_comparable = state["reads"] != "none"
        self.is_in_process = step != "RemoteReset"
        self.at_start = content_of("start", state["reads"])
        self.is_outdated = False

    def read(self, *, with_parameters: bool = True) -> Content | None:
        return None if self.step == "BlindRequest" else content_of(self.state["weights"], self.state["reads"])

    def are_paused(self) -> bool:
        return self.step == "Pause"

    def version(self) -> str:
        return self.state["told"]

    def outdate(self) -> None:
        self.is_outdated = True


@dataclass(frozen=True)
class Engine:
    """The code's state. `epoch` and `mute` are the ledger's."""

    epochs: Epochs
    epoch: str = ""
    mute: bool = False

    def after(self, step: str) -> "Engine":
        epochs, epoch = copy.copy(self.epochs), None
        if step in RESETS:
            epoch = epochs.reset(refused=step == "ResetRefused", mute=self.mute)
        elif step in REQUESTS:
            epoch = epochs.follow(self, admitting=step != "Step")
        elif step == "Write":
            epochs.weights_written("a call")
        elif step == "OwnCode":
            epochs.unknown_call("a call")
        elif step == "OwnCodeWritesAdapter":
            epochs.unknown_call("a call")
            epochs.adapter_written()
        elif step in HINTS:
            epochs.hint(at_once=step == "ServerResets")
        return Engine(epochs, *(epoch or (self.epoch, self.mute or step == "SiblingLoads")))

    def is_in(self, state: dict[str, Any]) -> bool:
        code = self.epochs
        seen = {
            "mute": self.mute,
            "fresh": code._fresh,
            "seen": code._seen,
            "doubt": code._doubt.name,
            "content": code._content.parameters if code._content else "unknown",
            "known": code._known[0] if code._known else "unknown",
            "wasAlone": code._was_isolated,
        }
        return seen.items() <= state.items() and (None if code.is_isolated else self.epoch) == name_of(state)


def differences(model: graph.Graph) -> Iterator[tuple[dict[str, Any], str]]:
    vllm = Vllm()
    engines = {}
    for name in model.initial:
        first = model.state(name)
        vllm.go_to(first)
        epochs = Epochs(
            "run" * first["run"], vllm.version, Faults(""), vllm, fixed=first["fixed"], outdate=vllm.outdate
        )
        engines[name] = Engine(epochs)
    waiting = deque(engines)
    while waiting:
        source = waiting.popleft()
        state, before = model.state(source), engines[source]
        for _, step, target in map(model.edges.__getitem__, model.out[source]):
            wanted = model.state(target)
            vllm.go_to(wanted, step)
            engine = before.after(step)
            has_old_objects = engine.epoch == before.epoch and not set(state["own"]) <= set(wanted["own"])
            has_only_new_blocks = step in REQUESTS and state["cache"] and not state["old"]
            marks_differ = has_only_new_blocks and vllm.is_outdated != wanted["old"]
            if not engine.is_in(wanted) or has_old_objects or marks_differ:
                yield state, step
            if target not in engines:
                engines[target] = engine
                waiting.append(target)


def test_the_code_takes_each_step_as_the_model_does(model, caplog):
    caplog.set_level("ERROR", "kvledger.scheduler.epochs")
    assert RESETS | REQUESTS | HINTS | {"Write", "OwnCode", "OwnCodeWritesAdapter"} < set(model.summary()["actions"])
    assert next(differences(model), None) is None
