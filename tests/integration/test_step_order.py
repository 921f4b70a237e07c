"""Contract H-23: vLLM zeroes and copies blocks before it binds a step, so the fence that `bind` records covers both.
Contract H-26: a rank waits for its device after a sleep and after a failed step.

No GPU runner can run here, so these tests read the source of the installed vLLM.
"""

import ast
import importlib.util
import re
from pathlib import Path

import pytest

KINDS = {
    "zero": r"\.zero_block_ids$",
    "copy": r"^copy_kv_cache_blocks_inplace$",
    "bind": r"kv_connector[._](pre|no)_forward$|maybe_get_kv_connector_output$|bind_connector_metadata$",
}


def order(source: str) -> list[str]:
    """What `execute_model` and the methods that it calls do, in the order of the source. Repeats in a row count once."""
    methods = {f"self.{f.name}": f for f in ast.walk(ast.parse(source)) if isinstance(f, ast.FunctionDef)}
    found: list[str] = []

    def visit(node: ast.AST, callers: tuple[str, ...]) -> None:
        for child in ast.iter_child_nodes(node):
            visit(child, callers)
        if isinstance(node, ast.Call):
            name = ast.unparse(node.func)
            found.extend(kind for kind, pattern in KINDS.items() if re.search(pattern, name) and found[-1:] != [kind])
            if name in methods and name not in callers:
                visit(methods[name], (*callers, name))

    visit(methods["self.execute_model"], ("self.execute_model",))
    return found


@pytest.fixture
def worker() -> Path:
    spec = importlib.util.find_spec("vllm")
    if spec is None or spec.origin is None:
        pytest.skip("vllm is not installed")
    return Path(spec.origin).parent / "v1" / "worker"


def test_vllm_zeroes_and_copies_blocks_before_it_binds_the_step(worker):
    of_some_releases = [*worker.glob("gpu_model_runner.py"), *worker.glob("cpu/standalone_model_runner.py")]
    for runner in (worker / "gpu" / "model_runner.py", *of_some_releases):
        assert order(runner.read_text(encoding="utf-8")) == ["zero", "copy", "bind"], runner


def test_a_runner_that_zeroes_later_is_noticed():
    source = "def later(self): self.z.zero_block_ids()\ndef execute_model(self): self.kv_connector.pre_forward(); self.later()"
    assert order(source) == ["bind", "zero"]


@pytest.mark.parametrize(
    ("file", "method"), [("gpu_worker.py", "wake_up"), ("sentinel/gpu_worker_sentinel.py", "retry")]
)
def test_a_rank_waits_for_its_device_before_the_engine_goes_on(worker, file, method):
    nodes = ast.walk(ast.parse((worker / file).read_text(encoding="utf-8")))
    (function,) = (node for node in nodes if isinstance(node, ast.FunctionDef) and node.name == method)
    assert {"self.synchronize_device()", "torch.accelerator.synchronize()"} & set(map(ast.unparse, function.body))
