"""Which piece vLLM means a block for. test_confirmed.py checks whether the block has really got its bytes."""

import pytest

from kvledger.cache.groups import Piece
from kvledger.identity.names import final_tokens
from kvledger.protocol import NO_BLOCK
from tests.unit.scheduler.core import FULL, LAST_WINDOW, STATE, WINDOW, Core


def after_a_step(tokens, group=WINDOW, **facts):
    """A prompt of 17 tokens, of which a step computes so many."""
    core = Core(group, **facts)
    request = core.add(prompt=17)
    admission = core.side._admissions.current(request)
    if tokens:
        admission.note_step(tokens)
    return core, request, admission


@pytest.mark.parametrize(
    ("scheduled", "ahead", "right"),
    [(0, 0, 0), (9, 0, 9), (9, 1, 9), (9, 3, 7), (1, 3, 0), (21, 0, 16), (21, 2, 15)],
    ids=["no step", "a step", "a draft", "three modules", "too short", "draft tokens", "next tokens unknown"],
)
def test_tokens_count_if_they_are_final_and_have_names(scheduled, ahead, right):
    core, request, admission = after_a_step(scheduled, ahead=ahead)
    request.num_computed_tokens = 17
    assert final_tokens(core.plan, request, admission.planned) == right


@pytest.mark.parametrize(
    ("noted", "computed", "in_flight", "right"),
    [(12, 12, 0, 12), (12, 12, 3, 9), (12, 10, 0, 10), (8, 12, 0, 8), (0, 12, 0, 0)],
    ids=["finished", "in flight", "rejected drafts", "not noted", "a load"],
)
def test_after_the_end_only_finished_steps_count(noted, computed, in_flight, right):
    core, request, admission = after_a_step(noted)
    request.num_computed_tokens, request.num_in_flight_tokens = computed, in_flight
    admission.note_finish()
    assert final_tokens(core.plan, request, admission.planned) == right


def test_a_step_after_rejected_drafts_lowers_the_count():
    core, request, admission = after_a_step(12)
    request.num_computed_tokens = 9
    admission.note_step(1)
    assert (final_tokens(core.plan, request, admission.planned), admission.resumed) == (10, 0)


@pytest.mark.parametrize(
    ("group", "scheduled", "ends"),
    [(FULL, 12, [4, 8, 12]), (FULL, 11, [4, 8]), (WINDOW, 12, [4, 8, 12]), (STATE, 16, []), (LAST_WINDOW, 16, [16])],
    ids=["full", "a token short", "window", "state", "last window"],
)
def test_a_step_vouches_only_for_attention_that_it_reads(group, scheduled, ends):
    core, _, admission = after_a_step(scheduled)
    pieces = [Piece(group, end) for end in range(4, 24, 4)]
    assert [piece.end for piece in pieces if core.side._saves.ends.has_piece(admission, piece, 1)] == ends
    assert not any(core.side._saves.ends.has_piece(admission, piece, NO_BLOCK) for piece in pieces)


@pytest.mark.parametrize("group", [WINDOW, STATE, LAST_WINDOW], ids=["window", "state", "last window"])
@pytest.mark.parametrize("end", [8, 16])
def test_vllms_cache_vouches_only_for_this_block_hash_and_group(group, end):
    core, request, admission = after_a_step(0, group)
    blocks = {
        "right": core.cached_copy(1, end),
        "earlier": core.cached_copy(1, end - 4),
        "later": core.cached_copy(1, end + 4),
        "other group": core.cached_copy(0, end),
        "not cached": core.block(request, 1, end),
    }
    assert [
        name for name, block in blocks.items() if core.side._saves.ends.has_piece(admission, Piece(group, end), block)
    ] == ["right"]
