"""The two kernels of vLLM's Triton attention in PyTorch, because they would take most of the interpreter's time.

The backend's cache layout, block tables and metadata stay vLLM's own. Caches have the shape (block, token, head, channel).
"""

from itertools import pairwise

import torch
from vllm import _custom_ops
from vllm.v1.attention.backends import triton_attn

from tests.real.runner import touches


def _note(cache, blocks, *, is_write):
    addresses = cache.data_ptr() + blocks * cache.stride(0) * cache.element_size()
    touches.note(addresses.numpy(), is_write=is_write)


def write(keys, values, key_cache, value_cache, slots, *_):
    rows = (slots >= 0).nonzero().flatten()  # padding has no slot
    block_size = key_cache.shape[1]
    blocks, offsets = slots[rows] // block_size, slots[rows] % block_size
    _note(key_cache, blocks, is_write=True)
    key_cache[blocks, offsets] = keys[rows]
    value_cache[blocks, offsets] = values[rows]


def attend(q, k, v, out, cu_seqlens_q, seqused_k, softmax_scale, window_size, block_table, **_):
    """Causal attention, with or without a sliding window."""
    block_size = k.shape[1]
    for (start, end), length, table in zip(
        pairwise(cu_seqlens_q.tolist()), seqused_k.tolist(), block_table, strict=False
    ):
        if start == end or not length:
            continue
        window = window_size[0] if window_size[0] >= 0 else length
        first_query = length - (end - start)
        seen = torch.arange(max(0, first_query - window), length)
        blocks, offsets = table[seen // block_size].long(), seen % block_size
        _note(k, blocks, is_write=False)
        distances = torch.arange(first_query, length)[:, None] - seen
        by_head = [part.transpose(0, 1) for part in (q[start:end], k[blocks, offsets], v[blocks, offsets])]
        result = torch.nn.functional.scaled_dot_product_attention(
            *by_head, attn_mask=(distances >= 0) & (distances <= window), scale=softmax_scale, enable_gqa=True
        )
        out[start:end] = result.transpose(0, 1)


def write_latent(latents, positions, cache, slots, **_):
    """MLA's write is a CUDA kernel, which the interpreter cannot run. Its cache has no heads."""
    rows = (slots >= 0).nonzero().flatten()
    block_size = cache.shape[1]
    blocks, offsets = slots[rows] // block_size, slots[rows] % block_size
    _note(cache, blocks, is_write=True)
    cache[blocks, offsets] = torch.cat([latents[rows], positions[rows]], dim=-1)


def emulate():
    _custom_ops.concat_and_cache_mla = write_latent
    triton_attn.triton_reshape_and_cache_flash = write
    triton_attn.unified_attention = attend
