"""Runs the trials that `client` asks for, one JSON line each. It imports vLLM once, and forks for each trial."""

import contextlib
import gc
import importlib
import json
import os
import sys
import traceback
from collections.abc import Callable
from typing import Any

from harness.progress import Progress
from tests.simulated.published.catalog import Deployment, config_of
from tests.simulated.published.device import simulate_h200

SHARED_IMPORTS = (
    "tests.simulated.published.trial",
    "kvledger.connector",
    "vllm.compilation.passes.fusion.allreduce_rms_fusion",
    "vllm.model_executor.layers.quantization.compressed_tensors.compressed_tensors",
    "vllm.model_executor.layers.fused_moe.experts.triton_moe",
    "vllm.model_executor.layers.quantization.online.base",
    "vllm.v1.attention.backends.flash_attn",
    "vllm.v1.attention.backends.mla.flashattn_mla",
    "vllm.v1.attention.backends.mla.flashmla_sparse",
    "vllm.v1.core.sched.async_scheduler",
    "vllm.v1.worker.gpu.kv_connector",
)
"""Slow imports that many trials need. The forks inherit them."""


def main() -> None:
    progress = Progress()
    gc.disable()  # the imports and the models make millions of objects, and a trial's process ends soon
    simulate_h200()
    for module in SHARED_IMPORTS:
        importlib.import_module(module)
    for line in sys.stdin:
        question = json.loads(line)
        deployment = Deployment(**question.pop("deployment"))
        _import_model(deployment)
        with contextlib.suppress(Exception):  # the forks share this import, and each trial shows its own errors
            _function(question["function"])
        child = os.fork()
        if child == 0:
            try:
                progress.send("report", **_report(deployment, **question))
            except BaseException:  # noqa: BLE001 - the test shows the traceback
                progress.send("error", traceback=traceback.format_exc())
            os._exit(0)
        if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
            progress.send("error", traceback=f"the trial's process ended with code {code}")


def _import_model(deployment: Deployment) -> None:
    """A model has several trials, and their forks share this import. Each trial shows its own errors."""
    from vllm.model_executor.models import ModelRegistry

    if deployment.device == "H200":
        ModelRegistry._try_load_model_cls(config_of(deployment.model)["architectures"][0])


def _function(path: str) -> Callable[..., dict[str, Any]]:
    module, _, name = path.rpartition(":")
    return getattr(importlib.import_module(module or "tests.simulated.published.trial"), name)


def _report(
    deployment: Deployment,
    function: str,
    arguments: dict[str, Any],
    fault: dict[str, Any] | None,
    settings: dict[str, str],
) -> dict[str, Any]:
    os.environ.update({f"KVLEDGER_{name.upper()}": value for name, value in settings.items()})
    with contextlib.ExitStack() as stack:
        if fault is not None:
            from tests.formal.twins.shares_as_copies import put_back

            stack.enter_context(put_back(**fault))
        return _function(function)(deployment, **arguments)


if __name__ == "__main__":
    main()
