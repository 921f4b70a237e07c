"""Whose code raised an error: the connector's or vLLM's, or the suite's own."""

import sysconfig
import traceback
from pathlib import Path

from kvledger_conformance.store.standin import MooncakeDistributedStore
from kvledger_conformance.store.transfer import ScriptedError

STANDARD_LIBRARY = sysconfig.get_path("stdlib")
TOOLS = ("/torch/", "/numpy/", "/safetensors/")
"""Libraries that work for whoever calls them."""
ON_BEHALF = (("copies.py", "run"), ("calls.py", "_answer"), ("calls.py", "call"), ("calls.py", "coroutine"))
"""Where the suite runs the connector's own operation, or raises the failure that its target names."""


def is_suite(file: str) -> bool:
    """Whether a file belongs to the suite. The shipped connectors and their targets do not."""
    folders = Path(file).parts[-3:-1]
    return "kvledger_conformance" in folders and folders[-1] != "connectors"


def _is_tool(file: str) -> bool:
    standard = file.startswith((STANDARD_LIBRARY, "<frozen ")) and "-packages/" not in file
    return standard or any(f"-packages{tool}" in file for tool in TOOLS)


def is_connector(file: str) -> bool:
    """Whether a file is neither the suite, nor a tool, nor the part of vLLM that calls hooks."""
    return not (is_suite(file) or _is_tool(file) or "/vllm/v1/" in file or file == "<string>")


def _frames(error: BaseException) -> list[traceback.FrameSummary]:
    return [frame for frame in traceback.extract_tb(error.__traceback__) if not _is_tool(frame.filename)]


def is_suites(error: BaseException) -> bool:
    """Whether the suite raised an error that no script asked for, or lacks a method of Mooncake's client."""
    if isinstance(error, AttributeError) and isinstance(error.obj, MooncakeDistributedStore):
        return True
    frames = _frames(error)
    if not frames or isinstance(error, ScriptedError) or not is_suite(frames[-1].filename):
        return False
    return (Path(frames[-1].filename).name, frames[-1].name) not in ON_BEHALF


def where(error: BaseException, *, in_suite: bool = False) -> str:
    """The innermost line of the connector or of vLLM that led to an error; with `in_suite`, of the suite."""
    frames = [frame for frame in _frames(error) if is_suite(frame.filename) == in_suite]
    return f"{Path(frames[-1].filename).name}:{frames[-1].lineno} {frames[-1].name}" if frames else "?"


def told(error: BaseException) -> str:
    """An error and its place, in a line."""
    return f"{type(error).__name__}: {str(error)[:200]} ({where(error, in_suite=is_suites(error))})"
