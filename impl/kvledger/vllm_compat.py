"""This module has moved to `kvledger.vllm_glue.compat`. What follows keeps its other public names working."""

import inspect
import traceback

from kvledger.vllm_glue.compat import *  # noqa: F403
from kvledger.vllm_glue.reach import on_reset as on_reset


def called_by_multi_connector() -> bool:
    """Whether MultiConnector is among the callers. kvledger itself no longer asks this."""
    return any(
        frame.f_globals.get("__name__", "").endswith(".multi_connector")
        for frame, _ in traceback.walk_stack(inspect.currentframe())
    )
