"""This module has moved to `kvledger.vllm_glue.shutdown`."""

import sys
from typing import TYPE_CHECKING

import kvledger.vllm_glue.shutdown

if TYPE_CHECKING:
    from kvledger.vllm_glue.shutdown import *  # noqa: F403

sys.modules[__name__] = kvledger.vllm_glue.shutdown
