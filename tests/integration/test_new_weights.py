"""Engines whose weights kvledger reads in the ranks. The suite's KV follows the tensors, so a wrong hit is a wrong answer."""

import itertools

import pytest
import torch
from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.request import Request

from kvledger_conformance.engine import oracle
from tests.support.calls import with_calls
from tests.support.live import PROMPT
from tests.support.workers import Worker
from tests.unit.identity.engines import make_adapter

OTHER_PROMPT = list(range(200, 220))
FULL = 16


class Trained(Worker):
    """With a worker extension."""

    reads = 0

    def get_model(self):
        self.reads += 1
        return self.model

    def change_one_value(self):
        if self.rank == 1:
            self.model.layers[1].weight.view(torch.int32)[-1, -1] ^= 1

    def swap_two_rows(self):
        weight = self.model.layers[0].weight
        weight[[2, 5]] = weight[[5, 2]]

    def change_a_scale(self):
        self.model.layers[0].scale.neg_()

    def fail_halfway(self):
        self.swap_two_rows()
        raise ConnectionError("the trainer is gone")

    def is_alive(self):
        """A liveness probe."""

    def tell_rank(self):
        return self.rank


class Replica:
    """`known` numbers all weights that the test's replicas have had."""

    def __init__(self, engine, known, *, packed):
        self.workers = [Trained(rank) for rank in range(2)]
        if packed:
            self.workers[1].pack()
        self.engine = with_calls(engine, self.workers)
        self.core = engine.core
        self._known = known
        self._ids = map(str, itertools.count())
        self.follow_tensors()

    @property
    def reads(self):
        return self.workers[1].reads

    @property
    def faults(self):
        return self.engine.connector.snapshot()["faults"]

    def follow_tensors(self):
        tensors = [tensor for worker in self.workers for tensor in worker.model.state_dict().values()]
        content = b"".join(tensor.numpy().tobytes() for tensor in tensors)
        self.engine.weights = self._known.setdefault(content, len(self._known))

    def call(self, method, *arguments):
        try:
            self.core.collective_rpc(method, args=arguments)
        finally:
            self.follow_tensors()

    def add(self, prompt, *, answer=2, **fields):
        params = SamplingParams(temperature=0, max_tokens=answer, ignore_eos=True)
        request = Request(next(self._ids), list(prompt), params, None, block_hasher=self.engine.hasher, **fields)
        self.engine.submit(request)
        return request

    def serve(self, prompt=PROMPT, **fields):
        """The tokens from the store."""
        request = self.add(prompt, **fields)
        hit = self.engine.run_to_idle()
        assert list(request.output_token_ids) == oracle.right_output(prompt, 2, self.engine.weights), "wrong answer"
        return hit

    def serve_afresh(self, prompt=PROMPT, **fields):
        """Like `serve`, after an eviction of vLLM's whole cache. A reset would make kvledger read the weights."""
        self.engine.pool.evict_blocks(set(range(self.engine.shape.num_blocks)))
        return self.serve(prompt, **fields)

    def allow_old_kv(self):
        """Without a reset, vLLM itself computes on KV of the old weights."""
        self.engine.past = frozenset({"nothing-stale-after-reset", "computes-on-right-bytes"})


@pytest.fixture
def make(engines, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    known = {}
    return lambda packed=False, **settings: Replica(engines(depth=2, **settings), known, packed=packed)


@pytest.mark.parametrize("update", ["change_one_value", "swap_two_rows", "change_a_scale"])
def test_replicas_share_exactly_while_their_weights_are_equal(make, update):
    first, second = make(), make()
    assert first.serve() == 0
    first.call(update)
    assert first.serve_afresh() == 0
    assert first.serve(OTHER_PROMPT) == 0
    assert second.serve(OTHER_PROMPT) == 0  # it has missed the update
    second.call(update)
    assert second.serve() == FULL
    second.call(update)  # back to the weights of the start
    assert second.serve_afresh() == FULL
    assert first.faults == second.faults == {}


def test_an_update_that_fails_halfway_has_neither_the_old_keys_nor_the_new(make):
    whole, half = make(), make()
    whole.serve()
    whole.call("swap_two_rows")
    whole.serve_afresh()
    with pytest.raises(ConnectionError):
        half.call("fail_halfway")
    assert half.serve() == 0


def test_training_runs_stay_apart_and_a_version_still_shares_with_weights_that_cannot_be_read(make):
    replicas = [make(training_run="a"), make(training_run="b"), make(training_run="a", packed=True)]
    for replica in replicas:
        replica.call("swap_two_rows")
    assert [replica.serve() for replica in replicas] == [0, 0, 0]
    for replica in replicas:
        replica.core.pause_scheduler()
        replica.call("change_one_value")
        replica.core.set_weight_version("2")
        replica.core.resume_scheduler()
    assert [replica.serve() for replica in replicas] == [0, 0, FULL]


@pytest.mark.parametrize(
    ("probe", "settings", "is_read"),
    [
        ("is_alive", {}, False),
        ("is_alive", {"packed": True}, False),
        ("tell_rank", {}, True),
        ("tell_rank", {"read_only_calls": ["tell_rank"]}, False),
    ],
)
def test_a_probe_costs_no_hit_and_no_save(make, probe, settings, is_read):
    probed, other = make(max_num_batched_tokens=8, **settings), make()
    reads = probed.reads
    request = probed.add(PROMPT)
    probed.engine.run(lambda: probed.call(probe) or request.is_finished())
    probed.engine.run_to_idle()
    assert (other.serve(), probed.reads > reads, probed.faults) == (FULL, is_read, {})


def test_an_update_of_many_calls_is_read_as_often_as_one_call(make):
    replica = make()
    reads = []
    for calls in (1, 21):
        before = replica.reads
        for _ in range(calls):
            replica.call("swap_two_rows")
        replica.serve_afresh()
        reads.append(replica.reads - before)
    assert reads[0] == reads[1] > 0


def test_a_call_of_vllm_that_writes_cannot_be_listed_as_read_only(make):
    replica = make(read_only_calls=["reload_weights"])
    replica.serve()
    replica.workers[0].swap_two_rows()
    replica.call("reload_weights")
    assert replica.serve_afresh() == 0


@pytest.mark.parametrize("packed", [False, True])
def test_without_a_reset_only_old_blocks_and_blocks_on_top_of_them_are_withheld(make, packed):
    replica = make(packed=packed)
    replica.serve()
    replica.allow_old_kv()
    replica.call("swap_two_rows")
    stored = set(replica.engine.stored_keys())
    replica.add([*PROMPT, *OTHER_PROMPT])
    replica.engine.run_to_idle()
    assert set(replica.engine.stored_keys()) == stored
    assert replica.faults["old weights"] == 1
    assert replica.serve(cache_salt="1") == 0
    assert replica.serve_afresh(cache_salt="1") == FULL
    assert [replica.serve_afresh() for _ in range(2)] == [0, FULL]


def test_a_request_that_runs_across_an_update_saves_nothing_more(make):
    replica, old, new = make(max_num_batched_tokens=8), make(), make()
    replica.allow_old_kv()
    request = replica.add(PROMPT)
    replica.engine.run(lambda: request.num_computed_tokens > 0)
    replica.engine.catch_up()
    replica.call("swap_two_rows")
    replica.engine.run_to_idle()
    new.call("swap_two_rows")
    assert old.serve() <= 8
    assert new.serve() == 0


def test_a_trainer_in_the_same_process_needs_only_a_reset_of_vllms_own_cache(make):
    replica = make()
    replica.serve()
    for update in (Trained.change_one_value, Trained.change_a_scale):
        update(replica.workers[1])
        replica.follow_tensors()
        assert replica.core.reset_prefix_cache()
        assert replica.serve() == 0


def test_a_server_compares_its_weights_within_a_reset_so_that_the_next_hit_does_not_wait(make):
    replica = make()
    replica.core.run_busy_loop = None  # the mark of an engine with its own process
    replica.serve()
    assert replica.core.reset_prefix_cache()
    reads = replica.reads
    assert (replica.serve(), replica.reads) == (FULL, reads)
    replica.workers[1].change_one_value()
    replica.follow_tensors()
    assert replica.core.reset_prefix_cache()
    assert replica.serve() == 0


def test_a_reset_that_only_a_save_prevents_still_drops_the_old_kv(make):
    replica = make()
    request = replica.add(PROMPT, answer=1)
    replica.engine.run(request.is_finished)
    assert not replica.core.reset_prefix_cache()
    replica.engine.run_to_idle()
    replica.call("swap_two_rows")
    assert (replica.serve(), replica.faults) == (0, {})


def test_a_reset_that_a_request_prevents_leaves_vllms_cache_alone(make):
    replica = make()
    request = replica.add(PROMPT, answer=8)
    replica.engine.run(lambda: request.num_output_tokens > 0)
    assert not replica.core.reset_prefix_cache()
    assert replica.engine.pool.get_cached_block(request.block_hashes[0], [0])
    replica.engine.assert_right()


def test_a_sleep_keeps_the_keys_and_a_bare_reset_forgets_them(make, caplog):
    replica = make()
    replica.serve()
    replica.core.sleep(1)
    replica.core.wake_up()
    assert replica.core.reset_prefix_cache(reset_connector=True)
    assert replica.serve() == FULL
    assert replica.core.reset_prefix_cache(reset_connector=True)
    assert replica.serve() == 0
    assert "asks it to forget" in caplog.text


@pytest.mark.parametrize("through_the_executor", [True, False])
def test_sleeping_ranks_are_not_read_even_if_vllm_schedules_a_request(make, caplog, through_the_executor):
    replica = make()
    replica.serve()
    executor = replica.core.model_executor
    if through_the_executor:
        executor.sleep(1)
    else:
        replica.call("sleep", 1)
    reads = replica.reads
    replica.call("wake_up", ["kv_cache"])
    replica.call("tell_rank")
    assert (replica.serve_afresh(), replica.reads) == (0, reads)
    assert "because the ranks sleep" in caplog.text
    executor.wake_up() if through_the_executor else replica.call("wake_up")
    assert replica.serve_afresh() == FULL
    assert not replica.engine.connector.scheduler_side.epochs.alone


@pytest.mark.parametrize(
    ("settings", "why"), [({"packed": True}, "pack"), ({"read_weights": False}, "read_weights is false")]
)
def test_an_engine_that_cannot_read_its_weights_is_alone_and_says_why(make, caplog, settings, why):
    replica = make(**settings)
    replica.serve()
    replica.call("tell_rank")
    assert replica.serve_afresh() == 0
    [line] = [line for line in caplog.messages if "shares with nobody" in line]
    assert why in line
    assert "read_only_calls" in line


@pytest.mark.parametrize("fault", ["late", "missing"])
def test_no_reading_counts_without_a_new_answer_of_each_rank(make, fault):
    replica = make()
    executor = replica.core.model_executor
    call = executor.collective_rpc
    earlier = []
    executor.collective_rpc = lambda *arguments: earlier.append(call(*arguments)) or earlier[-1]
    replica.call("tell_rank")
    replica.serve()
    executor.collective_rpc = lambda *arguments: call(*arguments)[:1] + earlier[-1][1:] * (fault == "late")
    replica.call("change_one_value")
    assert replica.serve_afresh() == 0
    assert "weights changed" in replica.faults


def test_replicas_share_an_adapter_that_arrives_as_tensors(make):
    first, second = make(), make()
    lora = LoRARequest("trained", 123, "no such path")
    for seed in (1, 2):
        first.call("put_adapter", 123, seed)
        assert first.serve_afresh(lora_request=lora) == 0
        second.call("put_adapter", 123, seed)
        assert second.serve_afresh(lora_request=lora) == FULL


def test_a_call_that_replaces_an_adapter_of_files_outdates_only_that_adapter(make, tmp_path):
    replica, other = make(), make()
    lora = LoRARequest("style", 1, str(make_adapter(tmp_path)))
    longer = [*PROMPT, *OTHER_PROMPT]
    for worker in replica.workers:
        worker.put_adapter(1, 1)  # as vLLM loads it for the first request
    replica.serve(lora_request=lora)
    replica.call("tell_rank")
    assert replica.serve_afresh(lora_request=lora) == FULL
    replica.serve()
    replica.call("put_adapter", 1, 2)
    replica.serve(longer, lora_request=lora)
    replica.serve(longer)
    other.call("put_adapter", 1, 2)
    assert (other.serve(longer, lora_request=lora), other.serve(longer)) == (0, 36)
