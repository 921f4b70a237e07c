"""Errors say what was asked, which value and what to do, also after a trip between processes."""

import pickle

import pytest

from kvledger.errors import ConfigError, ProtocolError, SetupError, StoreError, UnsupportedError

ERRORS = {
    "no (action Emit, job 3, rank 0)": ProtocolError("no", job_id=3, rank=0, action="Emit"),
    "kvledger setting f = 7 (from file x): do this": ConfigError("f", 7, "do this", "file x"),
    "kvledger cannot work with --flag = 7: do this": SetupError("--flag", 7, "do this"),
    "kvledger cannot work with model = 'm': do this": UnsupportedError("model", "m", "do this"),
    "Mooncake setup failed (Mooncake code -600): do this": StoreError("setup", -600, "do this"),
    "Mooncake setup failed: do this": StoreError("setup", None, "do this"),
}


@pytest.mark.parametrize("text", ERRORS)
def test_an_error_says_everything_and_survives_pickling(text: str) -> None:
    again = pickle.loads(pickle.dumps(ERRORS[text]))
    assert str(again) == str(ERRORS[text]) == text
    assert vars(again) == vars(ERRORS[text])
