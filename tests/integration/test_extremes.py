"""Each numeric setting works at both ends of what `load_settings` accepts, or the start is refused by its name."""

import contextlib
import logging
from typing import Any

import pytest

from harness.faults import Fault
from kvledger.errors import ConfigError, StoreError
from kvledger.local_store.attachment import ensure_local_store, show_local_store
from kvledger.mooncake.codes import Code
from kvledger.settings.config import SPECS
from kvledger.settings.declaration import Hits, SkippedUnless
from kvledger.settings.loading import load_settings
from tests.support.live import PROMPT, live_engine
from tests.support.processes import wait_until

LADDER = [0, 1e-300, 1e-3, 1, 2, 32, *(1 << power for power in range(10, 60, 7)), (1 << 60) - 1, 1e30, 1e308]
LEAST, MOST = 0, -1
BESIDE: dict[str, dict[str, float]] = {
    "lookup_timeout_s": {"lookup_wait_s": 0},
    "lookup_wait_s": {"lookup_timeout_s": 1e308},
}
BESIDE |= {"staging_bytes": {"max_batch_bytes": 1}, "max_batch_bytes": {"staging_bytes": (1 << 60) - 1}}


def accepted(name):
    values = []
    for value in LADDER:
        with contextlib.suppress(ConfigError):
            taken = getattr(load_settings({**BESIDE.get(name, {}), name: value}, {}), name)
            if type(taken) in (int, float):
                values.append(value)
    return values


RANGES = {name: values for name in SPECS if (values := accepted(name))}
SIZES = {"global_segment_size", "local_buffer_size", "staging_bytes", "max_batch_bytes"}
"""Only a start can tell whether a size fits the host and the model."""


def costs_hits(name, end):
    """Whether the setting's declaration says that this end of its range costs hits."""
    hits = SPECS[name].hits
    if isinstance(hits, SkippedUnless):
        return RANGES[name][end] != hits.value
    return hits is Hits.LOST_IF_LOW and end == LEAST


COSTS_HITS = {end: {name for name in RANGES if costs_hits(name, end)} for end in (LEAST, MOST)}
"""Each of these gets an engine of its own, because it would hide what the other settings do."""


def at(end, names):
    return {name: RANGES[name][end] for name in sorted(names)}


def work(engine, caplog):
    """Serves a prompt twice, and then meets a failing store. Returns the tokens of the second request's hit."""
    engine.serve("first", PROMPT)
    assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
    hit = engine.serve("second", PROMPT)
    for client in engine.clients.values():
        for operation in ("exists", "put"):
            client.add(Fault(operation=operation, code=Code.RPC_FAIL))
    for number in range(3):
        engine.serve(f"failing {number}", [number, *PROMPT])
    engine.assert_outputs()
    assert not [record.message for record in caplog.records if "Error" in record.message or record.exc_info]
    return hit


def test_the_ranges_are_found():
    assert SIZES | COSTS_HITS[LEAST] | COSTS_HITS[MOST] < RANGES.keys()


@pytest.mark.parametrize("mode", ["staged", "direct"])
@pytest.mark.parametrize("end", [LEAST, MOST], ids=["least", "most"])
def test_all_times_and_counts_at_one_end_still_give_hits(engines, caplog, end, mode):
    names = RANGES.keys() - SIZES - COSTS_HITS[end] - ({"max_segments_in_flight"} if mode == "direct" else set())
    with caplog.at_level(logging.INFO, "kvledger"):
        assert work(engines(transfer_mode=mode, **at(end, names)), caplog) == 16


def test_all_switches_that_are_declared_to_keep_hits_do_so(engines, caplog):
    switches = {name: spec for name, spec in SPECS.items() if isinstance(spec.default, bool)}
    flipped = {name: not spec.default for name, spec in switches.items() if spec.hits is Hits.KEPT}
    assert work(engines(**flipped), caplog) == 16


@pytest.mark.parametrize(("end", "name"), [(end, name) for end, names in COSTS_HITS.items() for name in sorted(names)])
def test_a_limit_that_costs_hits_costs_no_answer(engines, caplog, end, name):
    work(engines(**BESIDE.get(name, {}), **at(end, [name])), caplog)


@pytest.mark.parametrize("end", [LEAST, MOST], ids=["least", "most"])
@pytest.mark.parametrize("name", sorted(SIZES))
def test_a_size_works_or_is_refused_by_its_name(engines, caplog, name, end):
    try:
        engine = engines(mode="embedded" if name == "global_segment_size" else "standalone-store", **at(end, [name]))
    except (ConfigError, StoreError) as error:
        refusal = str(error)
    else:
        assert work(engine, caplog) == 16
        return
    assert name in refusal


def test_an_old_store_is_read_with_the_longest_times(store, bare_master):
    with live_engine(store, cache_prefix="old") as old:
        old.serve("first", PROMPT)
    both = f"{store.master_address} to {bare_master}"
    times = at(MOST, ["lookup_timeout_s", "breaker_open_s"])
    memory: dict[str, Any] = {"mode": "embedded", "global_segment_size": "16MiB"}
    with live_engine(store, cache_prefix="old", master_server_address=both, **times, **memory) as new:
        assert new.serve("again", PROMPT) == 16


def test_the_local_store_stays_for_the_longest_time(tmp_path):
    given = {"embedded_dir": str(tmp_path), "global_segment_size": "16MiB", **at(MOST, ["embedded_linger_s"])}
    settings = load_settings(given, {})
    first = ensure_local_store(settings)
    first.release()
    wait_until(lambda: not getattr(show_local_store(settings), "users", None))
    second = ensure_local_store(settings)
    second.stop()
    assert second.info.pid == first.info.pid
