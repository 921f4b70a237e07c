"""Which is faster, loading or computing: by what was seen lately of the same size, and never by a guess."""

from dataclasses import dataclass

import pytest

from kvledger.lookup.pace import ENOUGH, FRESH_S, KEPT, WARN_AFTER_S, Pace, Stopwatch, Way
from tests.support.plans import full, make_plan

BLOCKS = 100


def seen(*, load_s: float, compute_s: float, rest_s: float | None = None, times: int = ENOUGH, at: float = 0.0) -> Pace:
    """What loading and computing 100 blocks took at this time, and computing the rest of a last block."""
    pace = Pace()
    for _ in range(times):
        pace.took(Way.LOAD, BLOCKS, load_s, at)
        pace.took(Way.COMPUTE, BLOCKS, compute_s, at)
        if rest_s is not None:
            pace.took(Way.COMPUTE, 0, rest_s, at)
    return pace


class TestPace:
    @pytest.mark.parametrize(("load_s", "slower"), [(0.9, False), (1.1, True)])
    def test_the_way_that_took_longer_is_slower(self, load_s, slower):
        assert seen(load_s=load_s, compute_s=1.0, at=1000.0).is_load_slower(BLOCKS, 1001.0) is slower

    def test_of_two_that_took_equally_long_the_load_is_preferred(self):
        assert not seen(load_s=1.0, compute_s=1.0).is_load_slower(BLOCKS, 1.0)

    @pytest.mark.parametrize("way", Way)
    def test_one_way_alone_is_not_slower_than_nothing(self, way):
        pace = Pace()
        for _ in range(ENOUGH):
            pace.took(way, BLOCKS, 9.0, 1000.0)
        assert not pace.is_load_slower(BLOCKS, 1000.0)

    def test_after_a_load_the_rest_of_the_prompt_is_still_to_be_computed(self):
        assert seen(load_s=0.9, compute_s=1.0, rest_s=0.2).is_load_slower(BLOCKS, 1.0)

    @pytest.mark.parametrize(
        ("blocks", "now", "times"),
        [(BLOCKS, 1.0, ENOUGH - 1), (4 * BLOCKS, 1.0, ENOUGH), (BLOCKS // 4, 1.0, ENOUGH), (BLOCKS, FRESH_S, ENOUGH)],
        ids=["too few", "only smaller ones", "only larger ones", "only old ones"],
    )
    def test_without_figures_a_hit_is_loaded(self, blocks, now, times):
        assert not seen(load_s=9.0, compute_s=1.0, times=times).is_load_slower(blocks, now)

    def test_one_slow_load_among_others_decides_nothing(self):
        pace = seen(load_s=0.5, compute_s=1.0)
        pace.took(Way.LOAD, BLOCKS, 60.0, 0.0)
        assert not pace.is_load_slower(BLOCKS, 1.0)

    def test_a_store_that_has_become_fast_is_noticed(self):
        pace = seen(load_s=9.0, compute_s=1.0, times=KEPT + 1)
        for _ in range(KEPT):
            pace.took(Way.LOAD, BLOCKS, 0.5, 1.0)
        assert not pace.is_load_slower(BLOCKS, 1.0)


class TestWarning:
    @staticmethod
    def serve(pace: Pace, begin: float, end: float, load_s: float = 2.0) -> None:
        """One hit and one miss each second. A declined hit gives no new figure for loads."""
        for now in range(int(begin), int(end)):
            if not pace.is_load_slower(BLOCKS, now):
                pace.took(Way.LOAD, BLOCKS, load_s, now)
            pace.took(Way.COMPUTE, BLOCKS, 1.0, now)

    def test_each_long_period_of_declined_hits_is_logged_once_with_the_remedy(self, caplog):
        pace, due = Pace(), ENOUGH + WARN_AFTER_S
        self.serve(pace, 0, due)
        assert not caplog.records
        self.serve(pace, due, due + 1)
        assert [record.args for record in caplog.records] == [(WARN_AFTER_S, BLOCKS, 2.0, 1.0)]
        assert "store_owners" in caplog.text
        self.serve(pace, due + 1, 1000)
        self.serve(pace, 1000, 2000, load_s=0.5)
        assert len(caplog.records) == 1
        self.serve(pace, 2000, 3000)
        assert len(caplog.records) == 2

    @pytest.mark.parametrize(("pause_s", "warnings"), [(FRESH_S, 1), (FRESH_S + 1, 0)])
    def test_a_long_pause_ends_the_period(self, caplog, pause_s, warnings):
        pace = Pace()
        for now in range(0, 1000, int(pause_s)):
            for way, seconds in [(Way.LOAD, 2.0), (Way.COMPUTE, 1.0)] * ENOUGH:
                pace.took(way, BLOCKS, seconds, now)
            assert pace.is_load_slower(BLOCKS, now)
        assert len(caplog.records) == warnings

    def test_nothing_is_logged_while_hits_of_another_size_are_worth_loading(self, caplog):
        pace = Pace()
        for now in range(1000):
            self.serve(pace, now, now + 1)
            pace.took(Way.LOAD, 8 * BLOCKS, 3.0, now)
            pace.took(Way.COMPUTE, 8 * BLOCKS, 8.0, now)
            assert not pace.is_load_slower(8 * BLOCKS, now)
        assert not caplog.records


@dataclass(eq=False)
class Prompt:
    """What a stopwatch reads of vLLM's request."""

    num_tokens: int = BLOCKS * 16 + 1
    num_computed_tokens: int = 0
    num_output_tokens: int = 0


class Timed(Pace):
    """Keeps what it is told."""

    def __init__(self) -> None:
        super().__init__()
        self.figures: list[tuple[Way, int, float, float]] = []

    def took(self, way: Way, blocks: int, seconds: float, now: float) -> None:
        self.figures.append((way, blocks, seconds, now))


class TestStopwatch:
    def test_a_prompt_is_timed_until_its_first_token_is_there(self):
        """With steps in flight its last chunk is scheduled before that."""
        pace, prompt = Timed(), Prompt(num_computed_tokens=32)
        watch = Stopwatch(pace, make_plan(full(block_size=16)))
        watch.step(prompt, 1.0)
        prompt.num_computed_tokens = prompt.num_tokens
        watch.step(None, 2.0)
        assert pace.figures == []
        prompt.num_output_tokens = 1
        watch.step(None, 4.0)
        watch.step(None, 5.0)
        assert pace.figures == [(Way.COMPUTE, BLOCKS - 2, 3.0, 4.0)]

    def test_a_prompt_that_ends_with_its_first_token_is_timed_then(self):
        pace, prompt = Timed(), Prompt()
        watch = Stopwatch(pace, make_plan(full(block_size=16)))
        watch.step(prompt, 1.0)
        prompt.num_output_tokens = 1
        watch.ended(prompt, 2.0)
        watch.step(None, 9.0)
        assert pace.figures == [(Way.COMPUTE, BLOCKS, 1.0, 2.0)]

    def test_one_that_is_aborted_says_nothing_and_the_next_is_timed(self):
        pace, aborted, other = Timed(), Prompt(), Prompt()
        watch = Stopwatch(pace, make_plan(full(block_size=16)))
        watch.step(aborted, 1.0)
        watch.ended(other, 2.0)
        watch.ended(aborted, 2.0)
        watch.step(other, 3.0)
        other.num_output_tokens = 1
        watch.step(None, 4.0)
        assert pace.figures == [(Way.COMPUTE, BLOCKS, 1.0, 4.0)]
