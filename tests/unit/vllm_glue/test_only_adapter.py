"""Only `vllm_glue/` assigns to vLLM's objects. This check knows such objects by their usual names."""

import ast
import re
from pathlib import Path

import kvledger

PACKAGE = Path(kvledger.__file__).parent
OF_VLLM = re.compile(r"_?(request|vllm_config|pool|manager|core|scheduler|executor|model_runner|output|\w+_class)")


def writes_in(source):
    tree = ast.parse(source)
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and node.module.startswith("vllm")]
    classes = {alias.name for node in imports for alias in node.names}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            owners = ast.unparse(node.value).split(".")
            if any(owner in classes or OF_VLLM.fullmatch(owner) for owner in owners):
                yield ast.unparse(node)


def test_no_other_folder_assigns_to_an_object_of_vllm():
    inside, outside = set(), set()
    for path in PACKAGE.rglob("*.py"):
        (inside if path.parent.name == "vllm_glue" else outside).update(writes_in(path.read_text(encoding="utf-8")))
    assert inside > {"request.cache_salt", "pool.get_new_blocks", "EngineArgs.create_engine_config"}
    assert outside == set()
