"""Which blocks an answer keeps. A block has 4 tokens, the prompt has 6, and the window's block n has the id 10 + n."""

from collections import Counter
from types import SimpleNamespace

import pytest

from kvledger.scheduler.answer_windows import AnswerWindows
from kvledger.scheduler.request_state import Admission, RequestState
from tests.support import plans


def kept_after(*steps, window=8):
    """Each step has the request's tokens and the scheduled end. Returns the windows, the admission, and the references."""
    references = Counter()
    tables = [range(50, 60), range(10, 20)]
    blocks = SimpleNamespace(tables=lambda _: tables, hold=references.update, give_back=references.subtract)
    windows = AnswerWindows(plans.make_plan(plans.full(), plans.sliding(window=window)), blocks)
    request = SimpleNamespace(request_id="r", num_prompt_tokens=6, kv_transfer_params=None)
    admission = Admission(RequestState(request), request, 0)
    for tokens, end in steps:
        request.num_tokens = tokens
        windows.follow(admission, end)
    return windows, admission, references


@pytest.mark.parametrize(
    ("tokens", "end", "window", "kept"),
    [(7, 7, 8, []), (8, 8, 8, [10]), (12, 12, 8, [10, 11]), (13, 13, 8, [11]), (30, 13, 8, [11]), (13, 13, 1, [12])],
    ids=["no whole block", "a whole block", "two possible ends", "one end", "computed again", "a short window"],
)
def test_only_blocks_are_kept_that_a_possible_end_needs_and_that_vllm_may_free(tokens, end, window, kept):
    *_, references = kept_after((8, 8 * bool(kept)), (tokens, end), window=window)
    assert {block: count for block, count in references.items() if count} == dict.fromkeys(kept, 1)


def test_each_reference_is_given_back_once_however_often_the_request_is_released():
    windows, admission, references = kept_after((12, 12), (13, 13))
    windows.release(admission)
    windows.release(admission)
    assert references == {10: 0, 11: 0}
    assert [group.index for group in windows.groups] == [1]
