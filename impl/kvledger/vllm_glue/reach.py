"""Finds on the call stack what vLLM does not pass to a connector."""

import inspect
import sys
import traceback
from typing import Any


def engine_core() -> Any:
    """vLLM's EngineCore, which builds the scheduler's connector and calls its hooks. None if other code does that."""
    return _caller_with("get_weight_version")


def scheduler() -> Any:
    """vLLM's scheduler, which binds its cache manager to the connector. None if other code does that."""
    return _caller_with("update_from_output")


def _caller_with(method: str) -> Any:
    selves = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return next((caller for caller in selves if hasattr(type(caller), method)), None)


def parallel_config() -> Any:
    """The parallel sizes of the configuration that vLLM is checking, or None. No hook gets them before weights load."""
    selves = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    config: Any = next((caller for caller in selves if type(caller).__name__ == "VllmConfig"), None)
    return None if config is None else config.parallel_config


def handled_exception() -> int | None:
    """Identifies the exception that this thread is handling, if any, without keeping its frames alive."""
    return None if (error := sys.exception()) is None else id(error)
