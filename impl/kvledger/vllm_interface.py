"""This module has moved to `kvledger.vllm_glue.interface`."""

import sys
from typing import TYPE_CHECKING

import kvledger.vllm_glue.interface

if TYPE_CHECKING:
    from kvledger.vllm_glue.interface import *  # noqa: F403

sys.modules[__name__] = kvledger.vllm_glue.interface
