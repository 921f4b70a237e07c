"""One run: fresh engines, a driver that performs a script's actions on them, and the run's verdict."""

from collections.abc import Iterator
from contextlib import contextmanager

from kvledger_conformance.engine import compat
from kvledger_conformance.properties import Violation
from kvledger_conformance.store.world import World
from kvledger_conformance.suite import lost_hits, targets
from kvledger_conformance.suite.pair import PairDriver
from kvledger_conformance.suite.recorder import Script
from kvledger_conformance.suite.verbs import Driver


@contextmanager
def driving(target: targets.Target, shape: compat.Shape, past: frozenset[str] = frozenset()) -> Iterator[Driver]:
    """A driver on a fresh engine, or pair, and an empty store. `past`: properties whose breach is noted and passed by.

    The end of the block can raise `Violation`, too: if the script has counted its hits, a calm engine follows.
    """
    with targets.set_up(target, shape, World()) as (engine, setup):
        driver = Driver(engine, target) if engine.peer is None else PairDriver(engine, engine.peer, target, setup)
        for one in driver.engines:
            one.past = past
        yield driver
    if engine.for_the_end is not None:
        raise driver.told(engine.for_the_end)
    if driver.hits and "store-is-used" not in past:
        with driving(target, lost_hits.calm(engine.shape), past) as calm:
            lost = lost_hits.compared(driver, calm)
        if lost:
            raise driver.told(Violation("store-is-used", lost))


def replay(
    target: targets.Target,
    shape: compat.Shape,
    script: Script,
    *,
    past: frozenset[str] = frozenset(),
) -> Violation | None:
    """Perform a script and end the run. Returns the violation that it leads to, or None.

    Raises:
        Impossible: a step does not exist.
        SuiteError: the suite itself failed.
    """
    try:
        with driving(target, shape, past) as driver:
            driver.run(script)
            driver.end()
    except Violation as violation:
        return violation
    return None
