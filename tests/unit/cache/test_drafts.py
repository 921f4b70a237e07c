"""Draft models that read ahead: what blocks are called where their content depends on the tokens behind them."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from kvledger.cache.drafts import drafting_groups
from kvledger.identity.names import group_names, with_next_tokens
from tests.support.plans import full, make_plan

SIZE = 4


def names(tokens: list[int], ahead: int = 1, drafting: tuple[bool, ...] = (True,)) -> list[bytes]:
    """Names of a prompt's blocks, with hashes that count them. `drafting`: which groups have layers of the draft."""
    request = Request("r", tokens, SamplingParams(max_tokens=1), None)
    hashes = [bytes([i]) for i in range(len(tokens) // SIZE)]
    groups = (replace(full(i, SIZE), reads_ahead=reads) for i, reads in enumerate(drafting))
    made = replace(make_plan(*groups), ahead=ahead)
    return list(group_names(made, hashes, with_next_tokens(hashes, request, SIZE, ahead)))


def test_prompts_share_a_block_only_if_what_the_draft_reads_behind_it_is_equal_too():
    one, other = names([1, 1, 1, 1, 2, 2, 2, 2, 3]), names([1, 1, 1, 1, 2, 2, 2, 2, 4])
    assert one[0] == other[0]
    assert one[1] != other[1]


@pytest.mark.parametrize(("ahead", "blocks"), [(1, 1), (2, 1), (3, 1), (4, 1), (5, 0)])
def test_a_block_has_no_name_before_all_tokens_are_known_that_it_depends_on(ahead, blocks):
    assert len(names([1] * 8, ahead)) == blocks


def test_a_draft_that_reads_further_tells_more_apart():
    assert names([1] * 4 + [2, 3], 1) == names([1] * 4 + [2, 4], 1)
    assert names([1] * 4 + [2, 3], 2) != names([1] * 4 + [2, 4], 2)


def test_groups_without_layers_of_the_draft_are_named_by_hash_alone():
    (target, draft), (same, other) = (names([1] * 4 + [next_token], drafting=(False, True)) for next_token in (2, 3))
    assert target == same
    assert draft != other


def test_what_an_image_shows_counts_not_only_its_placeholder():
    hashes = [b"h"]

    def name(image: str) -> bytes:
        position = SimpleNamespace(offset=4, length=2)
        feature = SimpleNamespace(identifier=image, mm_position=position)
        request: Any = SimpleNamespace(
            mm_features=[feature], prompt_embeds=None, num_tokens=6, all_token_ids=[1, 1, 1, 1, 9, 9], lora_request=None,
            cache_salt=None,
        )  # fmt: skip
        return with_next_tokens(hashes, request, SIZE, 1)[0]

    assert name("cat") == name("cat") != name("dog")


@pytest.mark.parametrize(
    ("marks", "layers", "drafting"),
    [([False, True], "ab", {1}), ([False, False], "ab", {0, 1}), ([False, True, False], ["a", "b", ""], {1, 2})],
)
def test_vllm_says_which_groups_the_draft_has_layers_in_or_all_may_have(marks, layers, drafting):
    """A group without layers here may have the draft's on another stage of a pipeline."""
    groups: Any = [SimpleNamespace(has_draft=m, layer_names=[*names]) for m, names in zip(marks, layers, strict=True)]
    assert drafting_groups(groups) == drafting
