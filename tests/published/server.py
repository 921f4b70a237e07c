"""Runs the trials that `client` asks for, one JSON line each. It imports vLLM once, and forks for each trial."""

import contextlib
import gc
import json
import os
import sys
import traceback
from typing import Any

from harness.progress import Progress
from kvledger.local_store.lease import LocalStore, running_local_store
from kvledger.settings.config import load_settings
from tests.published.catalog import DEPLOYMENTS
from tests.published.device import simulate_h200


def main() -> None:
    progress = Progress()
    gc.disable()  # the imports and the models make millions of objects, and a trial's process ends soon
    simulate_h200()
    import tests.published.trial  # noqa: F401 - the forks inherit the import

    settings = load_settings({}, os.environ)
    with running_local_store(settings.embedded_dir, settings.global_segment_size) as store:
        for line in sys.stdin:
            child = os.fork()
            if child == 0:
                try:
                    progress.send("report", **_report(store, **json.loads(line)))
                except BaseException:  # noqa: BLE001 - the test shows the traceback
                    progress.send("error", traceback=traceback.format_exc())
                os._exit(0)
            if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
                progress.send("error", traceback=f"the trial's process ended with code {code}")


def _report(store: LocalStore, deployment: str, fault: dict[str, Any] | None) -> dict[str, Any]:
    from tests.published.trial import run_trial

    with contextlib.ExitStack() as stack:
        if fault is not None:
            from tests.twins.shares_as_copies import put_back

            stack.enter_context(put_back(**fault))
        return run_trial(DEPLOYMENTS[deployment], store)


if __name__ == "__main__":
    main()
