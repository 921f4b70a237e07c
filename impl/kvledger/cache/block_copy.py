"""Whether vLLM copies whole blocks, asked of vLLM itself, once, before anything is cached.

Where a hit of vLLM's own ends within a block, the request goes on in a copy of it. vLLM 0.32 copies as many bytes as the first
layer has in that memory, which may be the state of a recurrent one, and less than the KV of attention (vLLM #55112). What is
computed behind such a hit is wrong then, and would be stored for everybody.
"""

import re
from collections.abc import Mapping

import torch

from kvledger.errors import SetupError

SOURCE, TARGET = 1, 2
"""Blocks for the trial; 0 is vLLM's null block."""


def check_block_copy(kv_caches: Mapping[str, torch.Tensor], num_blocks: int) -> None:
    """Copy one block as vLLM would, and look at all of it. The two blocks are zero afterwards.

    Raises:
        SetupError: some bytes of a layer were left out.
    """
    from vllm.v1.worker.utils import copy_kv_cache_blocks_inplace

    # vLLM goes through them layer by layer
    names = sorted(kv_caches, key=lambda name: [int(number) for number in re.findall(r"\d+", name)])
    blocks = {name: kv_caches[name].view(torch.uint8).unflatten(0, (num_blocks, -1)) for name in names}
    for block in blocks.values():
        block[SOURCE], block[TARGET] = 1, 0
    copy_kv_cache_blocks_inplace([kv_caches[name] for name in names], num_blocks, [(SOURCE, TARGET)])
    incomplete = [name for name, block in blocks.items() if not bool(block[TARGET].all())]
    for block in blocks.values():
        block[SOURCE] = block[TARGET] = 0
    if incomplete:
        raise SetupError(
            field="prefix_match_unit",
            value="shorter than a block",
            remedy=f"this vLLM goes on from an incomplete copy where a hit ends within a block (vLLM #55112; {incomplete[0]!r}), "
            "and its answers are wrong; start without --prefix-match-unit and without decode-context parallelism, or install "
            "vLLM 0.34 or later",
        )
