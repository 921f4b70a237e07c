"""Contract H-26: a rank waits for its device after a sleep and after a failed step.

The emulated GPU of `tests/real/runner` neither sleeps nor loses a peer, so this test reads the source of the installed vLLM.
"""

import ast

import pytest

from tests.support.vllm_source import VLLM


@pytest.mark.parametrize(
    ("file", "method"), [("gpu_worker.py", "wake_up"), ("sentinel/gpu_worker_sentinel.py", "retry")]
)
def test_a_rank_waits_for_its_device_before_the_engine_goes_on(file, method):
    nodes = ast.walk(ast.parse((VLLM / "v1" / "worker" / file).read_text(encoding="utf-8")))
    (function,) = (node for node in nodes if isinstance(node, ast.FunctionDef) and node.name == method)
    assert {"self.synchronize_device()", "torch.accelerator.synchronize()"} & set(map(ast.unparse, function.body))
