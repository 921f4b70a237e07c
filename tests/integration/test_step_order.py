"""Contract H-23: vLLM zeroes and copies blocks before it binds a step, so the fence that `bind` records covers both.

The order matters only on a GPU, so this test reads the source of the installed vLLM's GPU runners.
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


def test_vllm_zeroes_and_copies_blocks_before_it_binds_the_step():
    spec = importlib.util.find_spec("vllm")
    if spec is None or spec.origin is None:
        pytest.skip("vllm is not installed")
    worker = Path(spec.origin).parent / "v1" / "worker"
    for runner in (worker / "gpu" / "model_runner.py", *worker.glob("gpu_model_runner.py")):  # V1 ends with 0.33
        assert order(runner.read_text(encoding="utf-8")) == ["zero", "copy", "bind"], runner


def test_a_runner_that_zeroes_later_is_noticed():
    source = "def later(self): self.z.zero_block_ids()\ndef execute_model(self): self.kv_connector.pre_forward(); self.later()"
    assert order(source) == ["bind", "zero"]
