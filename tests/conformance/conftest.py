"""kvledger warns of every scripted fault; tests of the suite are quiet about it."""

import logging
from collections.abc import Iterator

import pytest

from kvledger_conformance.engine import watch


@pytest.fixture(autouse=True)
def own_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    """A control decides which threads later engines wait for. That must not reach other tests."""
    monkeypatch.setattr(watch, "_threads", watch._Threads())


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """kvledger warns of every scripted fault."""
    logger = logging.getLogger("kvledger")
    before = logger.level
    logger.setLevel(logging.CRITICAL)
    yield
    logger.setLevel(before)
