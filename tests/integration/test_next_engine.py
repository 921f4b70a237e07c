"""An engine stops and the next one starts: with default settings it finds what is stored, however long its start takes."""

from pathlib import Path

from kvledger.local_store.attachment import ensure_local_store, find_local_store, show_local_store
from kvledger.settings.loading import load_settings
from tests.support.live import PROMPT, live_engine, on_embedded

SLOWEST_START_S = 20 * 60
"""Hundreds of gigabytes of weights from a network disk, then compilation."""


def test_the_store_outlives_the_slowest_restart(tmp_path: Path) -> None:
    around = on_embedded(tmp_path)
    settings = load_settings(around({}), {})
    hits = []
    try:
        for _ in ("first", "next"):
            look = ensure_local_store(settings, lingers=False)
            with live_engine(look, around=around) as engine:
                look.release()
                hits.append(engine.serve("a", PROMPT))
            left = show_local_store(settings)
            assert left is not None
            assert left.users == []
            assert left.stays_s > SLOWEST_START_S
    finally:
        if (store := find_local_store(settings)) is not None:
            store.stop()
    assert hits[0] == 0
    assert hits[1] > 0
