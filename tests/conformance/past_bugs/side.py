"""Run both sides of a case in this interpreter: `python -m tests.conformance.past_bugs.side RESULT ID`."""

import json
import os
import sys
import traceback
from pathlib import Path

from kvledger_conformance.store import standin
from kvledger_conformance.store.world import World
from kvledger_conformance.suite import runner
from tests.conformance.past_bugs.cases import CASES


def examine(case, *, fixed):
    """Whether the bug is there, and which property each scenario breaks."""
    with standin.installed(World()):
        target = case.side(fixed=fixed)
    has_bug = bool(case.confirm(target))
    result = runner.run(target, "dev", say=print, chosen=(), reuse_ids="never", shrink=False)
    broken = {finding.found_by: finding.property for finding in result.findings}
    return {"has_bug": has_bug, "broken": broken, "errors": result.errors}


def main(path, name):
    results = {"fixed": examine(CASES[name], fixed=True), "bug": examine(CASES[name], fixed=False)}
    Path(path).write_text(json.dumps(results))


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    sys.stdout.flush()
    os._exit(0)  # connectors leave threads behind; the result file tells whether the run was complete
