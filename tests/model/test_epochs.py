"""Along every edge of `spec/models/Epochs.tla`, `scheduler/epochs.py` chooses the model's epoch."""

import copy
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from conformance.tla import graph, tlc
from kvledger.faults import Faults
from kvledger.keys import fingerprint
from kvledger.scheduler.epochs import Epochs

NAMES = {"": "start"} | {fingerprint({"run": "run", "weights": version}): version for version in ("v1", "v2")}


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> graph.Graph:
    folder = tmp_path_factory.mktemp("tlc")
    module, config, dot = tlc.find("Epochs.tla"), tlc.find("Epochs.cfg").read_text(), folder / "graph.dot"
    dump = ["-dump", "dot,actionlabels", str(dot)]
    output, code = tlc.launch(module, config, folder, timeout_s=120, short=True, options=dump)
    assert code == 0, output
    return graph.load("Epochs", dot.read_text())


@dataclass(frozen=True)
class Engine:
    """The code's state. `epoch` and `mute` are the ledger's."""

    epochs: Epochs
    epoch: str = ""
    mute: bool = False

    def after(self, step: str) -> "Engine":
        epochs, epoch = copy.copy(self.epochs), None
        if step in ("Reset", "ResetRefused"):
            epoch = epochs.reset(refused=step == "ResetRefused", mute=self.mute)
        elif step == "Request":
            epoch = epochs.follow(self, admitting=True)
        elif step == "Write":
            epochs.weights_written("a call")
        elif step == "OwnCode":
            epochs.unknown_call("a call")
        return Engine(epochs, *(epoch or (self.epoch, self.mute or step == "SiblingLoads")))


def differences(model: graph.Graph) -> Iterator[tuple[dict[str, Any], str]]:
    state: dict[str, Any] = {}
    engines = {}
    for name in model.initial:
        first = model.state(name)
        engines[name] = Engine(Epochs("run" * first["run"], lambda: state["told"], Faults(""), fixed=first["fixed"]))
    waiting = deque(engines)
    while waiting:
        source = waiting.popleft()
        state, before = model.state(source), engines[source]
        for _, step, target in map(model.edges.__getitem__, model.out[source]):
            engine, wanted = before.after(step), model.state(target)
            name = NAMES.get(engine.epoch, "private")
            old_objects = name == "private" and engine.epoch == before.epoch and state["own"]
            code = engine.epochs
            seen = {
                "epoch": name,
                "mute": engine.mute,
                "fresh": code._fresh,
                "seen": code._seen,
                "written": code._written,
            }
            if (
                not seen.items() <= wanted.items()
                or code.alone != (name == "private")
                or (old_objects and not wanted["own"])
            ):
                yield state, step
            if target not in engines:
                engines[target] = engine
                waiting.append(target)


def test_the_code_takes_each_step_as_the_model_does(model):
    assert {"Reset", "ResetRefused", "Request", "Write", "OwnCode", "SiblingLoads"} < set(model.summary()["actions"])
    assert next(differences(model), None) is None
