"""This module has moved to `kvledger.vllm_glue.compat`, and two of its functions to `kvledger.vllm_glue.reach`."""

from kvledger.vllm_glue.compat import *  # noqa: F403
from kvledger.vllm_glue.reach import called_by_multi_connector as called_by_multi_connector
from kvledger.vllm_glue.reach import on_reset as on_reset
