"""Reads from vLLM's source what can reach the KV cache. It imports nothing of vLLM, so it also sees the code for GPUs."""

import ast
import functools
import importlib.util
import re
from collections.abc import Iterator
from pathlib import Path

VLLM = Path(importlib.util.find_spec("vllm").origin).parent
_DICTIONARIES = ("kv_transfer_params", "ec_transfer_params", "extra_args")
_IN_RANKS = ("model_executor/", "models/", "lora/", "platforms/", "v1/attention/", "v1/spec_decode/", "v1/worker/")
_OF_MODELS = (
    "model_executor/",
    "models/",
    "lora/",
    "multimodal/",
    "v1/attention/",
    "third_party/flash_linear_attention/",
)
_BEFORE_THE_RANKS = "model_executor/models/config.py"
"""vLLM runs this file while it builds the configuration that all processes get."""


@functools.cache
def _sources(root: Path) -> dict[str, str]:
    return {path.relative_to(root).as_posix(): path.read_text(encoding="utf-8") for path in root.rglob("*.py")}


def _body(root: Path, place: str) -> list[ast.stmt]:
    file, name = place.split(":")
    (found,) = (n for n in ast.parse(_sources(root)[file]).body if isinstance(n, ast.ClassDef) and n.name == name)
    return [inner for node in found.body for inner in (node.body if isinstance(node, ast.If) else [node])]


def fields(root: Path, place: str) -> set[str]:
    """The public fields of the class at `file:name`."""
    return {n.target.id for n in _body(root, place) if isinstance(n, ast.AnnAssign) and n.target.id[0] != "_"}


def methods(root: Path, place: str) -> set[str]:
    """The public methods of the class at `file:name`."""
    return {n.name for n in _body(root, place) if isinstance(n, ast.FunctionDef) and n.name[0] != "_"}


def subclasses(root: Path, *bases: str) -> set[str]:
    """These classes, and all that derive from them anywhere in vLLM."""
    parents_of = []
    for text in _sources(root).values():
        for name, listed in re.findall(r"\bclass (\w+)\(([^)]*)\):", text):
            parents = re.sub(r"\[.*?]", "", listed).split(",")
            parents_of.append((name, {parent.strip().rpartition(".")[2] for parent in parents}))
    found = set(bases)
    while more := {name for name, parents in parents_of if parents & found} - found:
        found |= more
    return found


def keys(root: Path) -> set[str]:
    """The keys that vLLM reads from the free dictionaries of a request."""
    texts = [text for text in _sources(root).values() if any(name in text for name in _DICTIONARIES)]
    constants = dict(re.findall(r'^(\w+)(?:: \w+)? = "(\w+)"$', "\n".join(texts), re.MULTILINE))
    found = set()
    for text in texts:
        for function in ast.walk(ast.parse(text)):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                for key in _keys_in(function):
                    if isinstance(key, ast.Constant):
                        found.add(str(key.value))
                    elif isinstance(key, ast.Name) and key.id.isupper():
                        found.add(constants.get(key.id, key.id))
    return found


def _keys_in(function: ast.AST) -> Iterator[ast.expr]:
    nodes = list(ast.walk(function))
    names = set(_DICTIONARIES)

    def is_dictionary(node: ast.AST | None) -> bool:
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name):
                return name in names
            case ast.BoolOp(values=[first, *_]) | ast.IfExp(body=first) | ast.NamedExpr(value=first):
                return is_dictionary(first)
            case ast.Call(args=arguments):  # getattr(request, "extra_args"), extra_args.get("kv_transfer_params")
                return any(isinstance(a, ast.Constant) and a.value in _DICTIONARIES for a in arguments)
        return False

    for node in nodes:
        match node:
            case (
                ast.Assign(targets=[ast.Name(id=name)])
                | ast.AnnAssign(target=ast.Name(id=name))
                | ast.NamedExpr(target=ast.Name(id=name))
            ):
                if is_dictionary(node.value):
                    names.add(name)
    for node in nodes:
        match node:
            case (
                ast.Call(func=ast.Attribute(value=owner, attr="get" | "pop"), args=[key, *_])
                | ast.Subscript(value=owner, slice=key, ctx=ast.Load())
                | ast.Compare(left=key, ops=[ast.In() | ast.NotIn()], comparators=[owner])
            ) if is_dictionary(owner):
                yield key


def written_in_ranks(root: Path) -> set[str]:
    """The fields of vLLM's configuration that a rank's code assigns to."""
    sections = "cache|attention|parallel|model|load|lora|speculative|multimodal|device|vllm"
    assignment = re.compile(rf"\b(?:(?:draft_)?(?:{sections})_config|spec)\.(\w+) = ")
    texts = (text for file, text in _sources(root).items() if file.startswith(_IN_RANKS) and file != _BEFORE_THE_RANKS)
    return {field for text in texts for field in assignment.findall(text)}


def variables(root: Path) -> set[str]:
    """The names that begin with VLLM_ anywhere, and the other environment variables that the code of models reads."""
    found = {name for text in _sources(root).values() for name in re.findall(r"""["'](VLLM_[A-Z0-9_]+)["']""", text)}
    read = re.compile(r"""(?:environ\.get\(|environ\[|getenv\()\s*["'](\w+)["'](?!\] = )""")
    texts = (text for file, text in _sources(root).items() if file.startswith(_OF_MODELS))
    return found | {name for text in texts for name in read.findall(text)}
