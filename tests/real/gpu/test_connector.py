"""The whole connector between vLLM's scheduler, a KV cache on the CUDA device, and a real Mooncake store."""

import contextlib
import functools

import pytest

from conformance.refinement.twins.patches import PATCHES
from kvledger_conformance.engine.oracle import prompt_tokens
from scripts import selection
from tests.formal.twins.edits import Edit
from tests.real.gpu import engine
from tests.real.gpu.traces import BLOCK_SIZE, Slice
from tests.support.cuda.streams import take_races
from tests.support.live import on_embedded

FIRST, SECOND = (prompt_tokens(blocks, 1, BLOCK_SIZE) for blocks in ("abc", "def"))
ONE_REQUEST = {"num_blocks": 5, "max_model_len": 16}
"""A request needs all blocks of this pool."""
WITHOUT = {
    "pins": PATCHES["no-pins"],
    "save-fence": Edit(
        "worker.transfer.save.staged:StagedSave.gather", "fence.wait(self.context.fence_timeout_s)", "pass"
    ).applied,
    "load-fence": Edit(
        "worker.transfer.load.into_blocks:await_blocks", "run.fence.wait(context.fence_timeout_s)", "pass"
    ).applied,
}


@pytest.fixture(autouse=True)
def on_the_device():
    with engine.installed():
        yield


@contextlib.contextmanager
def wrong_bytes_without(part):
    with WITHOUT[part](), pytest.raises(AssertionError, match=r"(computes on|the store has) wrong KV"):
        yield
    take_races()  # the simulated device may have noticed the mistake, too


# -- the story of vLLM #52360


def save_under_preemption(writer):
    """A request is preempted before its save has read a block. Its id returns with a prompt that needs the same blocks."""
    writer.hold_transfers()
    first = writer.add("a", FIRST, max_tokens=3)
    writer.run(lambda: first.num_computed_tokens)
    writer.starve = 2
    writer.run(lambda: first.num_preemptions)
    writer.abort("a")
    writer.run(lambda: not any(flight.works for flight in writer.flights))

    writer.add("a", SECOND, max_tokens=3)
    for _ in range(3):  # enough for its forward, if vLLM has blocks to give
        writer.step()
    writer.release_transfers()
    writer.run_to_idle()


def load_under_a_forward(reader, name, prompt):
    """A kv_producer frees an aborted request's block at once. So a load gets a block that a forward has yet to write."""
    reader.add(f"before {name}", [7, 8, 9])
    reader.step()
    (busy,) = reader.tables()[f"before {name}"]
    reader.abort(f"before {name}")
    reader.add(name, prompt, max_tokens=3)
    reader.step()
    assert busy in reader.tables()[name][:3]
    reader.run_to_idle()
    assert reader.loaded[name] == 3 * BLOCK_SIZE


def story_of_52360(store, name, depth=1, **both):
    start = functools.partial(engine.device_engine, store, name, **ONE_REQUEST, **both)
    with start(depth=depth) as writer, start(depth=2, role="kv_producer") as reader:
        save_under_preemption(writer)
        load_under_a_forward(reader, "first", FIRST)
        load_under_a_forward(reader, "second", SECOND)
        writer.assert_right()
        reader.assert_right()


@pytest.mark.parametrize(("ranks", "depth"), [(1, 1), (2, 2)])
def test_another_engine_loads_the_right_bytes_after_the_story_of_52360(store, request, ranks, depth):
    story_of_52360(store, request.node.name, ranks=ranks, depth=depth)


def test_the_story_holds_on_the_local_store(store, request):
    story_of_52360(store, request.node.name, around=on_embedded(store.directory))


@pytest.mark.parametrize("part", WITHOUT)
def test_the_story_ends_with_wrong_bytes_without(store, request, simulated, part):
    with wrong_bytes_without(part):
        story_of_52360(store, request.node.name)


# -- traces of the model


sliced = functools.cache(Slice)


@pytest.mark.parametrize("seed", [selection.seed()])
@pytest.mark.parametrize("name", ["hazards", "requests", "stagedload"])
def test_the_engine_follows_a_trace_to_each_action_of_the_model(store, name, seed):
    model = sliced(name)
    assert {"Preempt", "RankCopied"} <= set(model.actions)
    for action in model.actions:
        model.replay(store, model.draw(action, seed))


def another_prompt_waits_for_a_copy(state):
    waits = (state["status"][0], state["prompt"][0]) == ("waiting", ("c",))
    return waits and any(jobs[0]["state"] == "queued" for jobs in state["rankJob"])


def the_job_is_a_save(state):
    return state["job"][0]["kind"] == "store"


def the_job_is_a_load(state):
    return state["job"][0]["kind"] == "load"


NEEDED_AT = {
    "pins": ("hazards", "EmptyStep", another_prompt_waits_for_a_copy),
    "save-fence": ("hazards", "RankCopied", the_job_is_a_save),
    "load-fence": ("stagedload", "DmaMove", the_job_is_a_load),
}


def replay_where_needed(store, part, **options):
    name, action, condition = NEEDED_AT[part]
    model = sliced(name)
    model.replay(store, model.paths_to(action, condition)[0], **options)


@pytest.mark.parametrize("part", WITHOUT)
def test_the_engine_follows_the_shortest_trace_that_needs(store, part):
    replay_where_needed(store, part)


@pytest.mark.parametrize("part", WITHOUT)
def test_that_trace_ends_with_wrong_bytes_without(store, simulated, part):
    """The comparison with the model is off, because it notices a missing pin before any byte is wrong."""
    with wrong_bytes_without(part):
        replay_where_needed(store, part, differences=lambda _adapter, _state: [])
