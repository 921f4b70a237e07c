"""Run both sides of a case in this interpreter: `python -m tests.conformance.past_bugs.side RESULT ID`."""

import contextlib
import json
import os
import sys
import time
import traceback
from pathlib import Path

from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.properties import Impossible
from kvledger_conformance.store import standin
from kvledger_conformance.store.world import World
from kvledger_conformance.suite import runner, verdicts
from kvledger_conformance.suite.driver import replay
from tests.conformance.past_bugs.cases import CASES


class Enough(BaseException):
    """Ends a run of the suite, which would take an `Exception` for the connector's."""


def _side(case, *, fixed):
    with standin.installed(World()):
        return case.side(fixed=fixed)


def examine(case, *, fixed, **options):
    """Whether the bug is there, and which property each scenario and each run of a default machine breaks."""
    target, broken, errors = _side(case, fixed=fixed), {}, []
    is_enough = options.pop("is_enough", lambda _finding: False)

    def note(finding):
        broken[finding.found_by] = finding.property
        if is_enough(finding):
            raise Enough

    has_bug = bool(case.confirm(target))
    with contextlib.suppress(Enough):
        errors = runner.run(
            target, "dev", say=print, reuse_ids="never", shrink=False, on_finding=note, **options
        ).errors
    return {"has_bug": has_bug, "broken": broken, "errors": errors}


def first_finding(case, **options):
    """The first finding that replays with the bug and not with the fix, and the seconds that the search took."""
    wrong, fixed = (verdicts.control(_side(case, fixed=one)).target for one in (False, True))
    found, begin, replays_s = {}, time.monotonic(), 0.0

    def is_of_the_bug(finding):
        nonlocal replays_s
        now = time.monotonic()
        with contextlib.suppress(Impossible):
            if not _breaks(fixed, finding) and _breaks(wrong, finding):
                found.update(by=finding.found_by, property=finding.property, what=finding.what)
        replays_s += time.monotonic() - now
        return bool(found)

    side = examine(case, fixed=False, is_enough=is_of_the_bug, **options)
    return {**side, "found": found, "seconds": round(time.monotonic() - begin - replays_s, 1)}


def _breaks(target, finding):
    violation = replay(target, Shape(**finding.shape), finding.script, past=frozenset(finding.past))
    return violation is not None and not target.excuses(violation)


def main(path, name):
    case = CASES[name]
    results = {
        "fixed_has_bug": bool(case.confirm(_side(case, fixed=True))),
        "scenarios": first_finding(case, chosen=()),
        "machines": first_finding(case, scenarios=()),
    }
    Path(path).write_text(json.dumps(results))


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    sys.stdout.flush()
    os._exit(0)  # connectors leave threads behind; the result file tells whether the run was complete
