"""Whether a run has tested anything. A scenario holds only if its actions took effect, and its property was in danger."""

from collections.abc import Callable

from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.suite.pair import PairDriver
from kvledger_conformance.suite.scenarios import Scenario
from kvledger_conformance.suite.verbs import NO_CLOCK, Driver

NO_MODEL = "only kvledger has a model to compare with"


def _a_load_failed(engine: Engine) -> bool:
    """A store that loses its objects may still serve a load, if the lookup has pinned them."""
    failed_calls = (t for t in engine.world.transfers if t.failed and t.operation in ("get", "copy_in", "receive"))
    return engine.heard_of_a_failed_load or any(failed_calls)


_LOADED = (lambda engine: engine.attempts, "no load began")
_FAILED = (_a_load_failed, "no load failed")
HAZARDS: dict[str, tuple[Callable[[Engine], object], str]] = {
    "blocks-held-during-dma": (
        lambda engine: engine.dma.outlived_its_request,
        "the suite saw no copy or call that still used a block when its request ended",
    ),
    "no-write-under-dma": (
        lambda engine: engine.dma.outlived_a_step,
        "the suite saw no copy or call that still used its memory when a step began",
    ),
    "stored-bytes-right": (
        lambda engine: (engine.plain_objects and engine.puts) or engine.attempts,
        "nothing was stored that the suite could check",
    ),
    "load-errors-complete": _FAILED,
    "bounded-retries": _FAILED,
    "computes-on-right-bytes": _LOADED,
    "outputs-right": _LOADED,
    "references-exact": (lambda engine: engine.shared_a_block, "no block had two references"),
    "one-completion-per-load": (lambda engine: engine.loaded_asynchronously, "no asynchronous load began"),
    "nothing-stale-after-reset": (lambda engine: engine.weights, "the weights did not change"),
    "no-call-after-close": (
        lambda engine: engine.world.closed_handles,
        'the connector closed no client (setup.intercept can name a "close" call)',
    ),
    "wrong-objects-refused": (lambda engine: engine.world.damage_was_read, "the damaged object was not read"),
    "refines-the-model": (lambda engine: engine.refine, NO_MODEL),
}
"""What must have happened for a property to be in danger, and else the reason. Every step endangers the other properties."""


def missing(driver: Driver, scenario: Scenario) -> str:
    """What the scenario is about and did not happen; empty if all of it happened."""
    engine, world = driver.engine, driver.world
    verbs = {action["do"] for action in scenario.script}
    preempts = verbs & {"preempt", "until_preempted"} or any(action.get("running") for action in scenario.script)
    failed = engine.heard_of_a_failed_load or any(transfer.failed for transfer in world.transfers)
    requests = [request for one in driver.engines for _, request in one.all_requests()]
    hindered = isinstance(driver, PairDriver) and driver.link.hindered_notices
    occurred, no_hazard = HAZARDS.get(scenario.endangers, (lambda _engine: True, ""))
    needs = (  # whether the scenario needs it, whether it happened, and else the reason
        (verbs & {"hold", "silent"}, world.reached, "no transfer or copy arrived where the suite delays it"),
        (verbs & {"fault", "lose"}, failed, "no call met the fault"),
        ("damage" in verbs, world.damage_was_read, "the damaged object was not read"),
        (preempts, any(request.num_preemptions for request in requests), "no request was preempted"),
        ("new_weights" in verbs, engine.weights, "the reset was refused"),
        ("wait" in verbs, engine.follows_clock, NO_CLOCK),
        ("crash" in verbs, engine.plain_objects, "a dead engine cannot read its objects back"),
        (scenario.shape.depth > 1, engine.late_forwards, "the target has late_forwards=False"),
        ("notices" in verbs, hindered, "the connector sent no notice that the suite could delay or lose"),
        (True, any(map(occurred, driver.engines)), no_hazard),
    )
    return next((reason for needed, happened, reason in needs if needed and not happened), "")
