"""Several demos, one reference run and one model folder."""

from pathlib import Path

import pytest

from harness.lock import only_one


def test_one_at_a_time_and_the_wait_is_bounded(tmp_path: Path) -> None:
    lock = tmp_path / "made" / "here.lock"
    with only_one(lock), pytest.raises(TimeoutError), only_one(lock, 0.1):
        pytest.fail("two have the lock")
