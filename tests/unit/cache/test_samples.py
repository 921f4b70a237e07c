"""Rounding never makes two copies differ, and two different heads never pass as copies."""

import pytest
import torch

from kvledger.cache.samples import Sample, differing_layer
from kvledger.worker.memory.layout import layer_layout
from kvledger.worker.memory.sampling import VALUES_PER_LAYER, since, take_sample

BLOCKS = 3
TYPES = {
    "float32": lambda kv: kv,
    "bfloat16": lambda kv: kv.bfloat16(),
    "fp8": lambda kv: kv.to(torch.float8_e4m3fn),
    "fp8 as bytes": lambda kv: kv.to(torch.float8_e4m3fn).view(torch.uint8),
    "int8": lambda kv: (16 * kv).round().clamp(-127, 127).to(torch.int8),
    "fp8 beside bfloat16": lambda kv: torch.cat(
        [kv[..., :448].to(torch.float8_e4m3fn).view(torch.uint8), kv[..., 448:].bfloat16().view(torch.uint8)], dim=-1
    ),
    "bfloat16 as bytes": lambda kv: kv.bfloat16().view(torch.int8),
}


def head(seed):
    """Real keys have a few channels that are much larger than the others, with the same sign for every token."""
    kv = torch.randn(BLOCKS, 1, 16, 512, generator=torch.Generator().manual_seed(seed))
    kv[..., :8] += 40
    return kv


def sample(*caches, block_id=1):
    layers = [layer_layout(f"layer{number}", cache, BLOCKS) for number, cache in enumerate(caches)]
    return Sample(0, 0, take_sample(layers, block_id, {}))


@pytest.mark.parametrize("stored_as", TYPES.values(), ids=TYPES)
@pytest.mark.parametrize("error", [0, 1e-6, 2**-8, 0.02], ids=["none", "float32", "bfloat16", "grown over layers"])
def test_rounding_is_no_difference(stored_as, error):
    rounded = head(1) + error * torch.randn(head(1).shape, generator=torch.Generator().manual_seed(9))
    assert differing_layer(sample(stored_as(head(1))), sample(stored_as(rounded))) is None


@pytest.mark.parametrize("stored_as", TYPES.values(), ids=TYPES)
@pytest.mark.parametrize("scale", [1, 0.25])
def test_another_head_in_one_layer_is_a_difference(stored_as, scale):
    same, mine, other = (stored_as(scale * head(seed)) for seed in (1, 2, 3))
    assert differing_layer(sample(same, mine), sample(same, other)) == "layer1"


def test_equal_keys_do_not_hide_other_values():
    other = torch.cat([head(1)[..., :384], head(2)[..., 384:]], dim=-1)
    assert differing_layer(sample(head(1)), sample(other)) == "layer0"


def test_padding_does_not_hide_a_difference():
    first, second = (torch.cat([head(seed)[..., 8:32], torch.zeros(BLOCKS, 1, 16, 488)], dim=-1) for seed in (1, 2))
    assert differing_layer(sample(first), sample(second)) == "layer0"


def test_a_rank_that_has_not_written_the_block_differs():
    blank = sample(torch.zeros_like(head(1)))
    assert blank.is_blank
    assert not sample(head(1)).is_blank
    assert differing_layer(sample(head(1)), blank) == "layer0"


def test_equal_bytes_are_equal_also_if_they_are_no_numbers():
    kv = head(1)
    kv[..., ::2], kv[..., 1::4] = torch.nan, torch.inf
    assert differing_layer(sample(kv), sample(kv)) is None


@pytest.mark.parametrize("shape", [(BLOCKS * 4, 1, 16, 64), (2, BLOCKS, 16, 64)], ids=["kernel blocks", "planes"])
def test_a_sample_is_small_and_comes_from_the_one_block(shape):
    cache = torch.zeros(shape)
    (cache[8:] if shape[0] > 2 else cache[:, 2]).fill_(7)
    (layer,) = sample(cache, block_id=2).layers
    assert layer.values.tolist() == [7] * VALUES_PER_LAYER


def sample_of_step(cache, write, state=None):
    """The sample of a step that calls `write`. With `state` vLLM hands the cache over as bytes."""
    page = cache if state is None else cache.view(torch.int8).view(BLOCKS, 1, 1, -1)
    layers, states = [layer_layout("layer0", page, BLOCKS)], {"layer0": state} if state else {}
    before = take_sample(layers, 1, states)
    write(cache)
    return Sample(0, 0, since(before, take_sample(layers, 1, states)))


@pytest.mark.parametrize(("second_head", "layer"), [(1, None), (2, "layer0")])
@pytest.mark.parametrize("left_over", [head, lambda seed: head(seed).fill_(torch.nan if seed == 5 else 1)])
def test_only_what_the_step_has_written_counts(left_over, second_head, layer):
    """A prefill writes two rows of ZAYA's ring of states. The other rows hold each rank's old KV, or equal zeros."""

    def rank(seed, old):
        return sample_of_step(left_over(old), lambda cache: cache[:, :, :1].copy_(head(seed)[:, :, :1]))

    assert differing_layer(rank(1, 5), rank(second_head, 6)) == layer


def test_a_rank_differs_if_only_the_other_has_written():
    idle, busy = sample_of_step(head(1), lambda _: None), sample_of_step(head(1), lambda cache: cache.copy_(head(2)))
    assert (idle.is_written, busy.is_written) == (False, True)
    assert differing_layer(idle, busy) == differing_layer(busy, idle) == "layer0"


@pytest.mark.parametrize(
    "stored_as", [TYPES[name] for name in ("float32", "int8", "fp8")], ids=["float32", "int8", "fp8"]
)
def test_each_part_of_a_state_is_compared_in_its_own_type(stored_as):
    """Mamba2 has a small convolution state, a large state, and with 8 bits a float32 scale for each row."""

    def rank(conv_seed, error):
        noise = error * torch.randn(head(1).shape, generator=torch.Generator().manual_seed(9))
        parts = [head(conv_seed)[..., 8:16].bfloat16(), stored_as(head(1) + noise), (head(2) + noise)[..., :4]]
        page = torch.cat([part.flatten(1).view(torch.int8) for part in parts], dim=1)
        state = tuple((part[0].numel(), part.dtype) for part in parts)
        return sample_of_step(torch.zeros_like(page), lambda cache: cache.copy_(page), state)

    assert differing_layer(rank(3, 0), rank(3, 0.02)) is None
    assert differing_layer(rank(3, 0), rank(4, 0)) == "layer0"
