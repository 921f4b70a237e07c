"""Along every edge of `spec/models/Copies.tla`, `scheduler/replication_check.py` and the keys decide as the model does."""

import copy
from collections import deque
from dataclasses import replace

import numpy as np
import pytest

from conformance.tla import graph, tlc
from kvledger.cache.samples import LayerSample, Sample
from kvledger.keys import KeySpace, mark, parse_key
from kvledger.protocol import Job, Kind
from kvledger.scheduler.replication_check import ReplicationCheck
from tests.support import plans

GROUPS = {"kv": 0, "state": 1}
RANKS = 4


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tlc")
    module, config, dot = tlc.find("Copies.tla"), tlc.find("Copies.cfg").read_text(), folder / "graph.dot"
    dump = ["-dump", "dot,actionlabels", str(dot)]
    output, code = tlc.launch(module, config, folder, timeout_s=300, short=True, options=dump)
    assert code == 0, output
    return graph.load("Copies", dot.read_text())


def plan_of(state):
    groups = [replace(plans.full(index), replicas=state["facts"][name]) for name, index in GROUPS.items()]
    return replace(plans.make_plan(*groups), num_ranks=RANKS)


def answer(before, after):
    """The sample that leads from one state to the other."""
    (name,) = (name for name in GROUPS if before["heard"][name] != after["heard"][name])
    rank = len(before["heard"][name])
    if after["blank"][name] or after["check"][name] == "open":
        return Sample(GROUPS[name], rank)
    owner = rank - rank % before["truth"][name]
    values = np.random.default_rng(owner).standard_normal(16, np.float32)
    return Sample(GROUPS[name], rank, (LayerSample("layer", values),))


def status(check, group):
    return "asked" if group in check._asked else "open" if group in check._open else "over"


def fate(check, state):
    """What the code does with the model's job in this state."""
    names = tuple(b"hash" + mark(GROUPS[name]) for name in state["content"])
    told, dropped = copy.deepcopy(check).sort([Job(1, Kind.STORE, 1, (1,) * len(names), names)])
    return {"Tell"} if told else {"Drop"} if dropped else set()


def take_step(check, step, before, after):
    if step not in ("Ask", "Answer"):
        return check
    check = copy.deepcopy(check)
    if step == "Answer":
        check.answer([answer(before, after)])
    else:
        check.ask(next(index for name, index in GROUPS.items() if before["check"][name] != after["check"][name]))
    return check


def agrees(check, state):
    wanted = [found if found in ("open", "asked") else "over" for found in map(state["check"].get, GROUPS)]
    stopped = "differs" in state["check"].values()
    return [status(check, index) for index in GROUPS.values()] == wanted and bool(check.difference) == stopped


def puts_under_the_same_key(before, after):
    """Whether the object of a `Put` has the shard number that the code gives all ranks that count as its copies."""
    keys = KeySpace(namespace="n", group=None, replicas=plan_of(before).group_replicas)
    changed = [(g, s) for g in GROUPS for s in range(RANKS) if before["store"][g][s] != after["store"][g][s]]
    ((name, shard),) = changed
    copies, block = range(shard, shard + before["facts"][name]), b"hash" + mark(GROUPS[name])
    return all(parse_key(keys.object_key(shard=rank, name=block)).shard == shard for rank in copies)


def differences(model):
    checks = {name: ReplicationCheck(plan_of(model.state(name)), lambda block: block[-1]) for name in model.initial}
    waiting = deque(checks)
    while waiting:
        source = waiting.popleft()
        before, edges = model.state(source), [model.edges[number] for number in model.out[source]]
        enabled = {step for _, step, _ in edges} & {"Tell", "Drop"}
        if before["job"] == "held" and fate(checks[source], before) != enabled:
            yield before, "Tell or Drop"
        for _, step, target in edges:
            after = model.state(target)
            check = take_step(checks[source], step, before, after)
            if not agrees(check, after) or (step == "Put" and not puts_under_the_same_key(before, after)):
                yield before, step
            if target not in checks:
                checks[target] = check
                waiting.append(target)


def test_the_code_takes_each_step_as_the_model_does(model):
    assert {"Ask", "Answer", "Emit", "Tell", "Drop", "Put", "Load"} <= set(model.summary()["actions"])
    assert next(differences(model), None) is None
