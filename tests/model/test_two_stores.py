"""From every state of `spec/models/TwoStores.tla`, the clients for two stores do what the model's client does.

The ranks take the step `Check`, and the scheduler decides `StoresAgain`: see `tests/integration/test_store_upgrade.py`.
"""

from collections.abc import Iterator
from typing import Any

import pytest
from kvledger.mooncake.two_stores import TwoStoreLookups, TwoStores

from conformance.tla import graph, tlc
from kvledger.mooncake.codes import IN_OLD_STORE, Code, is_indeterminate, is_missing
from tests.support.two_stores import KEYS, SIZE, TARGET, OneKey, old_store

State = dict[str, Any]
Call = tuple[State, str, State]
STEPS = {"Lookup", "GetNew", "GetNewTimesOut", "GetOld", "GetOldTimesOut", "Remove", "RemoveLater", "StoreAgain"}


@pytest.fixture(scope="module")
def calls(tmp_path_factory) -> list[Call]:
    """Every edge of a client's step in TLC's graph."""
    folder = tmp_path_factory.mktemp("tlc")
    module, config, dot = tlc.find("TwoStores.tla"), tlc.find("TwoStores.cfg").read_text(), folder / "graph.dot"
    dump = ["-dump", "dot,actionlabels", str(dot)]
    output, code = tlc.launch(module, config, folder, timeout_s=60, short=True, options=dump)
    assert code == 0, output
    model = graph.load("TwoStores", dot.read_text())
    edges = [(model.state(a), step, model.state(b)) for a, step, b in model.edges if step in STEPS]
    # One call of the code takes both steps of a get. So the call starts where the new store still lacks the key.
    return [(a, step, b) for a, step, b in edges if not (step == "GetNew" and b["pc"] == "missing")
            and not (step.startswith("GetOld") and a["new"] != "none")]  # fmt: skip


def take(state: State, step: str, *, variant: bool) -> State:
    """What the code does. With `variant` it uses `probe`, `get_parts`, and another code that is not final."""
    written: list[str] = []
    new: Any = OneKey(state["new"], written)
    old = OneKey(state["old"], written)
    client, seen = TwoStores(new, old_store(old)), {}
    if state["owed"]:
        old.up = False
        client.old.remove(KEYS)
    old.up = state["up"]
    if step.endswith("TimesOut"):
        (new if "New" in step else old).get_code = Code.REPLICA_IS_GONE if variant else Code.RPC_TIMEOUT
    if step == "Lookup":
        lookups = TwoStoreLookups(new, client.old)
        (answer,) = lookups.probe(KEYS) if variant else lookups.exists(KEYS)
        seen["pc"] = {1: "found", IN_OLD_STORE: "found", 0: "absent"}.get(answer, "error")
    elif step.startswith("Get"):
        (code,) = client.get_parts(KEYS, [TARGET], [SIZE], [0]) if variant else client.get(KEYS, [[TARGET]], [[SIZE]])
        ended = "arrived" if code == SIZE else "failed" if is_missing(code) else "error"
        seen = {"pc": "quarantine" if is_indeterminate(code) else ended, "memory": " ".join(written) or "none"}
    elif step == "Remove":
        client.remove(KEYS)
    elif step == "RemoveLater":
        client.old.check()
    elif state["source"] == "old" and client.exists(KEYS) == [0]:
        client.put(KEYS, [[TARGET]], [[SIZE]])
    seen |= {"new": new.held, "old": old.held}
    old.up, old.held = True, "right"
    client.old.check()
    return seen | {"owed": old.held == "none"}


def differences(calls: list[Call]) -> Iterator[Call]:
    for before, step, after in calls:
        for variant in (False, True):
            seen = take(before, step, variant=variant)
            if not seen.items() <= after.items():
                yield before, step, seen


def test_the_code_takes_each_step_as_the_model_does(calls):
    assert {step for _, step, _ in calls} == STEPS
    assert next(differences(calls), None) is None
