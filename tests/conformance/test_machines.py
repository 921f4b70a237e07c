"""The machines: what they draw, their judge for lost hits, and how a run of them is told and repeated."""

import dataclasses
import json
import random

import pytest

from kvledger_conformance import __main__ as cli
from kvledger_conformance.connectors import files
from kvledger_conformance.engine.compat import RELEASE, Shape
from kvledger_conformance.suite import machines, prose, runner, shapes, shrinking, targets, verdicts
from kvledger_conformance.suite.driver import driving, replay
from tests.conformance import strangers

pytestmark = pytest.mark.vllm_interface

FIRST = [{"do": "add", "name": "first", "blocks": "uvwx", "tail": 1, "tokens": 1}, {"do": "finish"}]
BUSY = [*FIRST, {"do": "add", "name": "a", "blocks": "abcd", "tail": 1, "tokens": 1}, {"do": "count_hits"}]
CHUNKS = Shape(num_blocks=40, max_num_batched_tokens=8)


def controlled(target, change=lambda _setup: None):
    def prepare(setup):
        change(setup)
        return target.prepare(setup)

    return verdicts.control(dataclasses.replace(target, prepare=prepare)).target


def stores_only(is_stored):
    """Changes the example so that it stores only the blocks for which `is_stored(request, place)` is true."""

    def change(setup):
        blocks = files.FilesConnector._blocks

        def some(connector, request, places):
            is_load = places == connector._requests[request.request_id].hit
            found = zip(places, blocks(connector, request, places), strict=False)
            return [block for place, block in found if is_load or is_stored(request, place)]

        setup.patch(files.FilesConnector, "_blocks", some)

    return change


def in_the_first_chunk(request, _place):
    return not request.num_computed_tokens or request.request_id == "first"


def test_engines_are_drawn_unless_the_user_fixes_them():
    def drawn(limits, field):
        return {getattr(shapes.draw_small(random.Random(seed), limits, pair=False), field) for seed in range(100)}

    for field in ("ranks", "depth", "num_blocks", "max_num_batched_tokens", "windows", "load_failures", "draft"):
        assert len(drawn(shapes.Limits(), field)) > 1, field
    assert drawn(shapes.Limits(depth=1), "depth") == {1}
    assert () not in drawn(shapes.Limits(windows=True), "windows")


def test_the_connector_is_reset_under_load():
    heard = []

    def note_resets(setup):
        reset = files.FilesConnector.reset_cache
        setup.patch(files.FilesConnector, "reset_cache", lambda self: heard.append(len(self._requests)) or reset(self))

    assert machines.Search("resets", controlled(files.files, note_resets)).first(6) is None
    assert any(heard)


def test_a_busy_engine_that_stores_less_than_a_calm_one_is_found():
    assert replay(controlled(files.files), CHUNKS, BUSY) is None
    found = replay(controlled(files.files, stores_only(in_the_first_chunk)), CHUNKS, BUSY)
    assert found.name == "store-is-used"
    assert "a comes again with its answer and loads 8 tokens, but it loads 16" in found.what


def test_the_machine_finds_that_loss():
    found = machines.Search("hits", controlled(files.files, stores_only(in_the_first_chunk))).first(20)
    assert "if an engine with one step in flight has served the same requests" in found.what


def test_a_short_story_has_only_the_traits_that_its_bug_needs():
    target = controlled(files.files, stores_only(in_the_first_chunk))
    fancy = dataclasses.replace(CHUNKS, ranks=2, depth=2, policy="priority")
    script = [*BUSY[:-1], {"do": "steps", "count": 3}, {"do": "uncache"}, BUSY[-1]]
    script, short = shrinking.shrink(target, fancy, script, "store-is-used", budget_s=300, plain_engine=True)
    assert len(script) <= len(BUSY)
    assert prose.traits(dataclasses.asdict(fancy)) == ["2 ranks", "asynchronous scheduling", "priorities"]
    assert prose.traits(dataclasses.asdict(short.shape)) == []


def test_a_connector_may_choose_to_store_little():
    assert replay(controlled(files.files, stores_only(lambda _request, place: place < 2)), CHUNKS, BUSY) is None


def test_a_store_without_room_is_not_judged():
    def keeps_six_files(setup):
        put, names = files.Store.put, []

        def put_and_evict(store, key, rank, data):
            put(store, key, rank, data)
            names.append(f"{key}.{rank}")
            for name in names[:-6] if setup.shape.max_num_batched_tokens == 8 else ():
                (store.folder / name).unlink(missing_ok=True)

        setup.patch(files.Store, "put", put_and_evict)

    assert replay(controlled(files.files, keeps_six_files), CHUNKS, BUSY) is None


@pytest.mark.skipif(RELEASE >= (0, 34), reason="vLLM's block hashes cover the next token")
def test_a_draft_layer_may_have_kv_for_another_next_token():
    """vLLM's connectors serve such KV on purpose. It costs accepted drafts, and never an answer."""
    script = [
        {"do": "add", "name": "a", "blocks": "ab", "tail": 1, "tokens": 1},
        {"do": "finish"},
        {"do": "forget"},
        {"do": "add", "name": "b", "blocks": "a", "tail": 1, "tokens": 1},
    ]
    target = controlled(files.files)
    assert replay(target, Shape(draft=True), script) is None
    strict = dataclasses.replace(target, guards_against_vllm=True)
    assert replay(strict, Shape(draft=True), script).name == "load-errors-complete"


def test_a_hit_of_negative_length_is_the_connectors_fault_and_not_the_suites():
    def offers_less_than_nothing(setup):
        setup.patch(files.FilesConnector, "get_num_new_matched_tokens", lambda *_: (-4, False))
        setup.patch(files.FilesConnector, "update_state_after_alloc", lambda *_: None)

    target = dataclasses.replace(files.files, prepare=lambda s: offers_less_than_nothing(s) or files.files.prepare(s))
    assert (
        replay(target, Shape(), [{"do": "add", "name": "a", "blocks": "", "tail": 1, "tokens": 2}]).name
        == "engine-alive"
    )


def test_each_rank_has_its_own_copy_of_a_steps_metadata():
    with driving(controlled(files.files), Shape(ranks=2)) as run:
        launched = []
        run.engine.launched = launched.append
        run.run(FIRST)
    first, second = launched[0].metadata
    assert first == second
    assert first is not second


def test_a_short_story_still_has_the_read_back_that_found_it():
    def stores_zeros(setup):
        put = files.Store.put
        setup.patch(files.Store, "put", lambda store, key, rank, data: put(store, key, rank, bytes(len(data))))

    target = dataclasses.replace(controlled(files.files), prepare=lambda s: stores_zeros(s) or files.files.prepare(s))
    script, found = shrinking.shrink(target, Shape(), FIRST, "stored-bytes-right")
    assert "the suite asks for each prompt again" in prose.told(script)
    assert found.what.startswith("first again")


def test_a_seed_repeats_a_run_and_another_seed_does_not():
    def story(seed):
        found = machines.Search("stores", controlled(strangers.of(strangers.IgnoresPreemptions))).first(40, seed)
        return found.shape, found.script

    assert story(0) == story(0) != story(1000)


def test_each_machine_runs_however_short_the_time_is():
    result = runner.run(controlled(targets.OFFLOADING), "dev", scenarios=(), seconds=0.0, reuse_ids="never")
    assert {one["machine"]: one["runs"] for one in result.machines} == dict.fromkeys(
        ["stores", "loads", "resets", "everything", "hits", "whole"], 1
    )


def test_a_finding_of_a_machine_names_its_seed_and_replays(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "SCENARIOS", [])
    monkeypatch.setitem(runner.ROUNDS, "dev", 2)
    options = ["--machines", "stores", "--seed", "7", "--no-shrink", "--json", str(tmp_path / "result.json")]
    assert cli.main(["--target", "naive", *options, "--scripts", str(tmp_path / "found")]) == cli.EXIT_BROKEN
    result = json.loads((tmp_path / "result.json").read_text())
    assert "--seed 7" in result["command"]
    assert result["violations"][0]["found_by"] == "machine: stores, seed 7"
    assert cli.main(["replay", str(min((tmp_path / "found").iterdir()))]) == cli.EXIT_BROKEN


def test_a_reset_that_spares_the_connector_does_not_make_up_for_a_refused_one():
    """kvledger saves nothing after a refused reset, until one that includes the connector has succeeded."""
    script = [
        {"do": "add", "name": "a", "blocks": "ab", "tail": 3, "tokens": 12},
        {"do": "step"},
        {"do": "reset", "running": False, "connector": True},
        {"do": "finish"},
        {"do": "reset", "running": True, "connector": False},
        {"do": "recover"},
    ]
    assert replay(targets.KVLEDGER, Shape(), script) is None


SMALL_POOL = Shape(num_blocks=10)
"""A request of the greatest length leaves room for one pin."""


@pytest.mark.parametrize("name", ["kvledger", "kvledger-direct"])
@pytest.mark.parametrize("shape", [Shape(draft=True), SMALL_POOL], ids=["a draft", "a small pool"])
def test_kvledger_recovers(name, shape):
    """With a draft, vLLM schedules a place for a draft token beside the prompt's last token. That is no prefill."""
    assert replay(targets.find(name), shape, [{"do": "recover"}]) is None


@pytest.mark.parametrize("shape", [Shape(draft=True), SMALL_POOL], ids=["a draft", "a small pool"])
def test_a_connector_that_stores_only_the_first_block_has_not_recovered(shape):
    target = controlled(files.files, stores_only(lambda _request, place: place == 0))
    assert replay(target, shape, [{"do": "recover"}]).name == "store-is-used"


def test_with_a_draft_a_hit_may_leave_out_its_last_block_as_in_vllms_own_cache():
    target = controlled(files.files, stores_only(lambda _request, place: place < 2))
    script = [{"do": "recover"}]
    assert replay(target, Shape(draft=True), script) is None
    assert replay(target, Shape(), script).name == "store-is-used"
    strict = dataclasses.replace(target, guards_against_vllm=True)
    assert replay(strict, Shape(draft=True), script).name == "store-is-used"
