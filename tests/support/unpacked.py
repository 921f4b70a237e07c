"""Makes vLLM's CPU engines keep `layer.weight` and compute with it, as engines on a GPU do.

The import has this effect on the whole process, so only ranks should import this module. Start the engine with
`worker_extension_cls="tests.support.unpacked.Unpacked"`, or import this module from the module of another extension.
"""

from types import FunctionType

import torch
from vllm.model_executor.layers import utils, vocab_parallel_embedding


class Unpacked:
    """A worker extension without methods. vLLM imports it before it loads the model."""


def _keep_plain(layer: torch.nn.Module, remove_weight: bool) -> None:
    layer.cpu_linear = torch.nn.functional.linear


# It stands for vLLM's own code on a GPU, and so gets vLLM's globals. A foreign function would change the namespace.
_AS_OF_VLLM = FunctionType(_keep_plain.__code__, vars(utils))
utils.dispatch_cpu_unquantized_gemm = _AS_OF_VLLM
vocab_parallel_embedding.dispatch_cpu_unquantized_gemm = _AS_OF_VLLM  # newer releases import the name at the top
