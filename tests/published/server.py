"""Runs the trials that `client` asks for, one JSON line each. It imports vLLM once, and forks for each trial."""

import contextlib
import gc
import importlib
import json
import os
import sys
import traceback
from typing import Any

from harness.progress import Progress
from tests.published.catalog import DEPLOYMENTS
from tests.published.device import simulate_h200

SHARED_IMPORTS = (
    "tests.published.trial",
    "kvledger.connector",
    "vllm.compilation.passes.fusion.allreduce_rms_fusion",
    "vllm.model_executor.layers.quantization.compressed_tensors.compressed_tensors",
    "vllm.model_executor.models.deepseek_v2",
    "vllm.model_executor.models.qwen3_vl",
)
"""Slow imports that many trials need. The forks inherit them."""


def main() -> None:
    progress = Progress()
    gc.disable()  # the imports and the models make millions of objects, and a trial's process ends soon
    simulate_h200()
    for module in SHARED_IMPORTS:
        importlib.import_module(module)
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            try:
                progress.send("report", **_report(**json.loads(line)))
            except BaseException:  # noqa: BLE001 - the test shows the traceback
                progress.send("error", traceback=traceback.format_exc())
            os._exit(0)
        if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
            progress.send("error", traceback=f"the trial's process ended with code {code}")


def _report(deployment: str, fault: dict[str, Any] | None, settings: dict[str, str]) -> dict[str, Any]:
    from tests.published.trial import run_trial

    os.environ.update({f"KVLEDGER_{name.upper()}": value for name, value in settings.items()})
    with contextlib.ExitStack() as stack:
        if fault is not None:
            from tests.twins.shares_as_copies import put_back

            stack.enter_context(put_back(**fault))
        return run_trial(DEPLOYMENTS[deployment])


if __name__ == "__main__":
    main()
