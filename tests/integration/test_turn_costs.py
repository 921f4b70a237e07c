"""A turn's work grows with its new tokens, and not with its conversation. These tests count; `./dev bench node` times."""

import os
import random
from collections import Counter

import pytest

from kvledger.keys import Form
from kvledger.protocol import Ledger, selection
from kvledger.scheduler.retention import renewer
from kvledger.tiers.disk.tier import DiskTier
from kvledger_conformance.engine.compat import STATE
from tests.support.limits import HANG_S
from tests.support.processes import wait_until

BLOCK, TURN = 4, 16
SHORT, LONG = 160, 1600
SIZE = {"num_blocks": 4000, "max_model_len": 2048, "max_num_batched_tokens": 2048}
MODELS = {"dense": {}, "window": {"windows": (None, 3 * BLOCK)}, "state": {"windows": (None, STATE)}}
with_and_without_lookups = pytest.mark.parametrize(
    "settings", [{}, {"enable_lookup": False}], ids=["loads", "only saves"]
)


@pytest.fixture
def counts(monkeypatch):
    """Each question to a tier needs a key, whichever thread asks. No period ends during a test."""
    counted = []

    def count(owner, method, what, amount):
        real = getattr(owner, method)

        def call(*arguments, **options):
            result = real(*arguments, **options)
            counted.extend([what] * amount(result))
            return result

        monkeypatch.setattr(owner, method, call)

    count(Form, "keys", "keys", len)
    count(DiskTier, "touch", "marks", lambda _: 1)
    count(Ledger, "emit_store", "copies", lambda job: len(job.hashes) if job else 0)
    monkeypatch.setattr("kvledger.scheduler.lookup.rechecks.EVERY_S", 3600.0)
    monkeypatch.setattr(renewer, "RENEW_S", 3600.0)
    return counted


def text(tokens, seed):
    return random.Random(seed).choices(range(100, 400), k=tokens)


def serve(engine, prompt, options=None):
    """Also waits for the upkeep."""
    engine.serve_with(f"r{len(engine.requests)}", prompt, options=options)
    side = engine.connector.scheduler_side
    wait_until(lambda: side.snapshot()["lookups"]["asked"] == side.snapshot()["lookups"]["answered"])
    assert side._upkeep.superseder is None or side._upkeep.superseder.wait_idle(HANG_S)
    engine.await_files()


def fifth_turn(engine, counts, length, options=None):
    chat = text(length + 5 * TURN, seed=length)
    for turn in range(5):
        counts.clear()
        serve(engine, chat[: length + turn * TURN + 1], options)
    return Counter(counts)


@pytest.mark.parametrize("model", MODELS)
@with_and_without_lookups
def test_a_turn_costs_the_same_in_a_conversation_that_is_ten_times_as_long(engines, folder, counts, model, settings):
    engine = engines(**SIZE, **MODELS[model], **settings, disk_dir=str(folder.root))
    short, long = (fifth_turn(engine, counts, length) for length in (SHORT, LONG))
    assert short == long
    assert short.keys() == {"keys", "marks", "copies"}


def test_a_kept_conversation_asks_only_for_the_leases_of_its_new_blocks(engines, counts):
    """The number of questions depends on when the renewer wakes, so there is only a limit."""
    assert fifth_turn(engines(**SIZE), counts, LONG, {"keep": 600})["keys"] < LONG // BLOCK // 2


def test_questions_on_one_document_do_not_search_its_notes_again(engines, folder, counts):
    engine, costs = engines(**SIZE, **MODELS["window"], disk_dir=str(folder.root)), []
    for length in (SHORT, LONG):
        document = text(length, seed=length)
        serve(engine, [*document, 7])
        for question in range(3):
            counts.clear()
            serve(engine, document + text(TURN + 1, seed=question))
        costs.append(Counter(counts))
    assert costs[0] == costs[1]


@with_and_without_lookups
def test_conversations_in_vllms_cache_are_not_copied_again_however_much_else_is_saved(
    engines, counts, monkeypatch, settings
):
    monkeypatch.setattr(selection, "KNOWN_HASHES", 16)
    engine = engines(**SIZE | {"num_blocks": 200, "max_model_len": 256}, **settings)
    chats = [text(81, seed) for seed in range(3)]
    for turn in range(20):
        serve(engine, text(200, seed=100 + turn))
        counts.clear()
        for chat in chats:
            chat.extend(text(BLOCK, seed=turn))
            serve(engine, chat)
        assert turn == 0 or counts.count("copies") == len(chats)


def test_a_conversation_that_the_store_has_lost_is_stored_again_as_a_whole(engines, counts):
    engine, chat = engines(**SIZE), text(SHORT + 4 * TURN, seed=0)
    for turn in range(4):
        if turn == 2:
            engine.forget_objects()
        serve(engine, chat[: SHORT + turn * TURN + 1])
    assert len(engine.stored_keys()) == (SHORT + 3 * TURN) // BLOCK


def test_the_files_of_a_new_turn_are_not_younger_than_the_beginning_whose_marks_it_skips(engines, folder, counts):
    engine = engines(**SIZE, disk_dir=str(folder.root))
    fifth_turn(engine, counts, SHORT)
    by_age = sorted(engine.plain_keys(), key=lambda key: os.stat(folder.path(key)).st_mtime_ns)
    ends = [len(engine.names[engine.hash_in(key)]) for key in by_age]
    assert ends == sorted(ends, reverse=True)


def test_a_store_that_evicts_prompts_in_use_has_whole_conversations_renewed(engines, counts):
    engine, evicted, chat = engines(**SIZE), text(SHORT + 1, seed=1), text(SHORT + 3 * TURN, seed=0)
    serve(engine, evicted)
    engine.forget_objects()
    assert engine.scheduler.reset_prefix_cache()
    for prompt in (chat[: SHORT + 1], chat[: SHORT + TURN + 1], evicted):
        serve(engine, prompt)
    counts.clear()
    serve(engine, chat[: SHORT + 2 * TURN + 1])
    assert counts.count("keys") > (SHORT + TURN) // BLOCK
