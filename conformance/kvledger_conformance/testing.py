"""The suite for the author of a connector: describe the connector once, for the command line and for your own pytest.

@target("my_package.connector:MyConnector")
def mine(setup: Setup) -> dict[str, Any]:
    return {"path": str(setup.folder)}

test_scenarios = scenario_tests(mine)
"""

import dataclasses
import functools
from collections.abc import Callable, Collection
from typing import Any

from kvledger_conformance.properties import remedy, require
from kvledger_conformance.suite import verdicts
from kvledger_conformance.suite.known import names as known_names
from kvledger_conformance.suite.proxy import Proxy
from kvledger_conformance.suite.scenarios import PAIR_SCENARIOS, SCENARIOS, Scenario
from kvledger_conformance.suite.setup import Setup
from kvledger_conformance.suite.targets import Target

__all__ = ["Proxy", "Setup", "Target", "require", "scenario_tests", "target"]


def target(connector: str, **fields: Any) -> Callable[[Callable[[Setup], dict[str, Any]]], Target]:
    """Make a `Target` of a function that prepares one engine and returns the `kv_connector_extra_config`.

    `connector` is MODULE:CLASS. `fields` are further fields of `Target`.

    Raises:
        ValueError: `connector` has another form.
    """
    module, _, class_name = connector.partition(":")
    if not module or not class_name:
        raise ValueError(f"connector {connector!r} is not MODULE:CLASS, such as my_package.connector:MyConnector")
    return lambda prepare: Target(class_name, module, class_name, prepare=prepare, **fields)


def scenario_tests(
    of: Target, *, known: Collection[str] = (), depth: int = 1, reuse_ids: str = "at once"
) -> Callable[[Scenario], None]:
    """A pytest function with one test for each scenario. A scenario that checks nothing is skipped, with the reason.

    `known` names scenarios (by id or by name) or properties that the connector is known to break: their findings are
    expected failures. All tests fail if the control brings no hit back.

    Raises:
        ValueError: a name in `known` is neither.
    """
    import pytest

    if unknown := set(known) - known_names():
        raise ValueError(f"known has {sorted(unknown)}; name scenarios or properties as the suite prints them")
    control = functools.cache(lambda: verdicts.control(of))

    def test(scenario: Scenario) -> None:
        if not control().verdict.holds:
            pytest.fail(f"the control (store, forget, load) failed: {_told(control().verdict)}", pytrace=False)
        verdict = verdicts.judge(control().target, scenario, depth=depth, reuse_ids=reuse_ids)
        if verdict.violation is not None and {scenario.id, scenario.name, verdict.violation.name} & set(known):
            pytest.xfail(str(verdict))
        if verdict.violation is not None or verdict.is_error:
            pytest.fail(_told(verdict), pytrace=False)
        if verdict.why:
            pytest.skip(str(verdict))

    return pytest.mark.parametrize("scenario", PAIR_SCENARIOS if of.pair else SCENARIOS, ids=lambda one: one.name)(test)


def _told(verdict: verdicts.Verdict) -> str:
    violation = verdict.violation
    if violation is None:
        return str(verdict)
    return f"{verdict}\n{violation.story}\nRemedy: {remedy(violation.name, dataclasses.asdict(violation.shape))}"
