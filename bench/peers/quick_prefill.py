"""Makes a CPU engine skip attention in steps of several tokens. A prompt of 131,072 tokens would take minutes otherwise.

The KV still depends on the tokens. A hit computes one token, so its step is unchanged, and its answer depends on all KV.
"""

from typing import Any

from vllm import _custom_ops

_attention = _custom_ops.cpu_attention_with_kv_cache


def _only_for_one_token(**arguments: Any) -> None:
    if len(arguments["query"]) == 1:
        _attention(**arguments)
    else:
        arguments["output"].zero_()


_custom_ops.cpu_attention_with_kv_cache = _only_for_one_token


class QuickPrefill:
    """`--worker-extension-cls` names this class, so that the rank imports this module."""
