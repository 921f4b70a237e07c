"""Engines whose weights kvledger reads in the ranks. The suite's KV follows the tensors, so a wrong hit is a wrong answer."""

import itertools
from functools import partial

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

pytestmark = pytest.mark.vllm_interface

OTHER_PROMPT = list(range(200, 220))
FULL = 16


class Trained(Worker):
    """With a worker extension."""

    reads = 0
    strength = 0
    """Like a global variable, it changes the KV and no digest."""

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

    def steer(self, strength):
        self.strength = strength

    def change_a_number(self):
        self.model.layers[0].eps *= 2

    def add_hook(self):
        self.hook = self.model.register_forward_hook(lambda *_: None)

    def remove_hook(self):
        self.hook.remove()

    def fail_halfway(self):
        self.swap_two_rows()
        raise ConnectionError("the trainer is gone")

    def is_alive(self):
        """A liveness probe."""

    def tell_rank(self):
        return self.rank


class Replica:
    """`known` numbers all weights that the test's replicas have had."""

    def __init__(self, engine, known, *, packed, prepare):
        self.workers = [Trained(rank) for rank in range(2)]
        if packed:
            self.workers[1].pack()
        if prepare:
            prepare(self.workers[1])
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
        layers = [layer for worker in self.workers for layer in worker.model.layers]
        tensors = [tensor for layer in layers for tensor in (layer.weight, layer.scale)]
        content = b"".join(tensor.numpy().tobytes() for tensor in tensors)
        self.engine.weights = self._known.setdefault((content, self.workers[1].strength), len(self._known))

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

    def in_next_step(self, action):
        """Something happens in the ranks while they compute."""
        executor = self.core.model_executor

        def act_and_execute(*arguments, **options):
            del executor.execute_model
            action()
            return executor.execute_model(*arguments, **options)

        executor.execute_model = act_and_execute

    def allow_old_kv(self):
        """Without a reset, vLLM itself computes on KV of the old weights."""
        self.engine.past = frozenset({"nothing-stale-after-reset", "computes-on-right-bytes"})


@pytest.fixture
def make(engines, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    known = {}

    def make(*, packed=False, server=False, prepare=None, **settings):
        engine = engines(depth=2, **settings)
        if server:
            engine.core.run_busy_loop = None  # the mark of an engine with its own process
        return Replica(engine, known, packed=packed, prepare=prepare)

    return make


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
    ("probe", "settings"),
    [
        ("is_alive", {}),
        ("is_alive", {"packed": True}),
        ("tell_rank", {"fixed_weights": True}),
        ("tell_rank", {"read_only_calls": ["tell_rank"]}),
    ],
)
def test_a_probe_that_is_known_to_be_harmless_costs_no_hit_and_no_save(make, probe, settings):
    probed, other = make(server=True, max_num_batched_tokens=8, **settings), make()
    reads = probed.reads
    request = probed.add(PROMPT)
    probed.engine.run(lambda: probed.call(probe) or request.is_finished())
    probed.engine.run_to_idle()
    assert (other.serve(), probed.faults) == (FULL, {})
    assert probed.reads == reads or "fixed_weights" in settings  # that setting does not cover adapters


def pause(replica):
    replica.core.pause_scheduler()
    replica.core.resume_scheduler()


def sleep(replica):
    replica.core.sleep(1)
    replica.core.wake_up()


def plain_reset(replica):
    assert replica.core.reset_prefix_cache()


def bare_reset(replica):
    assert replica.core.reset_prefix_cache(reset_connector=True)


def reload(replica):
    replica.call("reload_weights")


def new_version(replica):
    replica.core.set_weight_version(replica.core.get_weight_version() + "+")


def change_a_number(replica):
    replica.call("change_a_number")


@pytest.mark.parametrize("then", [None, plain_reset, bare_reset, pause, reload, change_a_number])
def test_an_invisible_change_isolates_the_engine_with_a_warning(make, caplog, then):
    experiments, untouched = [make(), make(server=True)], make()
    untouched.serve()
    for strength, replica in enumerate(experiments, 1):
        replica.call("tell_rank")
        replica.call("steer", strength)
        if then:
            then(replica)
        assert [replica.serve(), replica.serve(OTHER_PROMPT), replica.serve_afresh()] == [0, 0, FULL]
    assert untouched.serve(OTHER_PROMPT) == 0
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert sum("the call steer" in line and "read_only_calls" in line for line in warnings) == 2


def test_each_invisible_change_leaves_the_earlier_kv_behind(make):
    replica = make()
    replica.call("steer", 1)
    replica.serve()
    replica.allow_old_kv()
    replica.call("steer", 2)
    replica.add([*PROMPT, *OTHER_PROMPT])
    replica.engine.run_to_idle()
    assert replica.serve_afresh([*PROMPT, *OTHER_PROMPT]) == 0


def test_an_isolated_engine_does_not_return_to_the_keys_of_its_start(make):
    experiment, untouched = make(), make()
    for call in (["steer", 1], ["swap_two_rows"], ["swap_two_rows"]):
        experiment.call(*call)
        experiment.serve_afresh()
    assert untouched.serve() == 0


@pytest.mark.parametrize("update", [["swap_two_rows"], ["put_adapter", 1, 1]])
def test_isolated_replicas_share_again_after_an_update(make, update):
    replicas = [make(), make()]
    for call, hits in ((["tell_rank"], [0, 0]), (update, [0, FULL])):
        for replica in replicas:
            replica.call(*call)
        assert [replica.serve_afresh() for replica in replicas] == hits


@pytest.mark.parametrize(("server", "hit"), [(False, 0), (True, FULL)])
def test_after_an_update_only_a_server_ignores_a_bare_reset(make, server, hit):
    replica = make(server=server)
    replica.call("swap_two_rows")
    replica.serve()
    bare_reset(replica)
    assert replica.serve() == hit


@pytest.mark.parametrize("server", [False, True])
@pytest.mark.parametrize("event", [pause, sleep, plain_reset, reload, new_version])
def test_scratch_with_an_unknown_name_costs_no_hit(make, event, server):
    replica = make(server=server)
    layer = replica.workers[1].model.layers[0]

    def write_scratch(value):
        layer.last_rows = [torch.full([3], value)]
        layer.register_buffer("counts", torch.full([3], value), persistent=server)

    for forward in (1.0, 2.0):
        replica.in_next_step(partial(write_scratch, forward))
        replica.serve()
        assert layer.counts[0] == forward
        event(replica)
        assert (replica.serve_afresh(), replica.faults) == (FULL, {})


def test_scratch_does_not_make_an_invisible_change_look_like_an_update(make):
    for strength in (1, 2):
        replica = make(server=True)
        replica.serve(OTHER_PROMPT)
        replica.workers[1].model.register_buffer("counts", torch.ones(3))
        replica.call("steer", strength)
        assert replica.serve() == 0


def test_a_tensor_that_changes_during_a_pause_is_no_scratch(make):
    replica = make()
    replica.serve()
    replica.core.pause_scheduler()
    replica.workers[1].model.direction = torch.ones(3)
    replica.core.resume_scheduler()
    assert replica.serve() == 0


@pytest.mark.parametrize("obstacle", [Trained.pack, Trained.add_hook])
@pytest.mark.parametrize("change", [Trained.change_one_value, Trained.change_a_scale, Trained.add_hook])
def test_unreadable_weights_hide_no_change_of_the_rest(make, obstacle, change):
    replicas = [make(prepare=obstacle) for _ in range(2)]
    replicas[0].serve()
    for replica in replicas:
        plain_reset(replica)
        assert replica.serve() == FULL
        change(replica.workers[1])
        replica.follow_tensors()
        is_first_hook = change is Trained.add_hook and obstacle is not Trained.add_hook
        for hit in (0, 0 if is_first_hook else FULL):
            plain_reset(replica)
            assert replica.serve() == hit
        assert replica.faults == {"alone after a reset": 1} | ({"foreign code": 1} if is_first_hook else {})


def write_weights(worker):
    worker.change_one_value()


def write_a_derived_table(worker):
    """As a rotary embedding's table, which no checkpoint holds."""
    worker.model.table.neg_()


@pytest.mark.parametrize("has_served", [False, True])
@pytest.mark.parametrize("write", [write_weights, write_a_derived_table, Trained.change_a_number])
def test_what_a_program_writes_into_its_idle_engine_reaches_no_other_engine(make, write, has_served):
    def add_table(worker):
        worker.model.register_buffer("table", torch.ones(3), persistent=False)

    edited, untouched = make(prepare=add_table), make(prepare=add_table)
    untouched.serve()
    if has_served:
        assert edited.serve() == FULL
    write(edited.workers[1])
    edited.workers[1].strength = 1  # the suite's KV follows only some tensors
    edited.follow_tensors()
    assert [edited.serve_afresh(), edited.serve(OTHER_PROMPT), edited.serve_afresh()] == [0, 0, FULL]
    assert untouched.serve(OTHER_PROMPT) == 0


def test_weights_that_a_program_has_packed_anew_are_noticed(make):
    edited, untouched = make(packed=True), make(packed=True)
    untouched.serve()
    edited.workers[1].pack()  # on a CPU, this is all that shows of new weights in the linear layers
    edited.workers[1].strength = 1
    edited.follow_tensors()
    assert edited.serve() == 0


def test_a_write_between_a_programs_request_and_its_first_step_is_noticed(make):
    edited, untouched = make(), make()
    edited.add(PROMPT)
    write_weights(edited.workers[1])
    edited.follow_tensors()
    edited.engine.run_to_idle()
    assert untouched.serve() == 0


def test_an_adapter_that_a_program_writes_into_its_idle_engine_loses_its_hits(make, tmp_path):
    replica, lora = make(), LoRARequest("style", 1, str(make_adapter(tmp_path)))
    replica.in_next_step(lambda: [worker.put_adapter(1, 1) for worker in replica.workers])
    assert [replica.serve_afresh(lora_request=lora) for _ in range(2)] == [0, FULL]
    replica.workers[1].put_adapter(1, 2)
    assert replica.serve_afresh(lora_request=lora) == 0


@pytest.mark.parametrize("settings", [{"server": True}, {"fixed_weights": True}])
def test_a_server_and_an_engine_with_fixed_weights_read_nothing_between_requests(make, settings):
    replica = make(**settings)
    reads = replica.reads
    assert [replica.serve(), replica.serve_afresh(), replica.reads] == [0, FULL, reads]


@pytest.mark.parametrize("settings", [{}, {"server": True}, {"weights_version": "1"}], ids=str)
def test_an_engine_that_gets_a_hook_uses_no_stored_kv_until_the_hook_is_gone(make, settings):
    """Plain vLLM is right here, although the hook steers each request differently, because its cache is empty each time."""
    replica = make(**settings)
    replica.call("add_hook")
    for strength in (1, 0, 2):
        replica.workers[1].strength = strength
        replica.follow_tensors()
        assert replica.serve_afresh() == 0
    assert replica.faults["foreign code"] == 1
    replica.call("remove_hook")
    assert [replica.serve_afresh(), replica.serve_afresh()] == [0, FULL]


@pytest.mark.parametrize("by_call", [False, True])
def test_an_invisible_change_stays_apart_after_new_weights(make, by_call):
    steered, plain = make(), make()
    steered.serve(OTHER_PROMPT)
    steered.call("steer", 1)
    steered.serve_afresh(OTHER_PROMPT)
    for replica in (steered, plain):
        if by_call:
            replica.call("swap_two_rows")
        else:
            write_weights(replica.workers[1])
            replica.follow_tensors()
    assert [steered.serve(), plain.serve()] == [0, 0]


def test_an_update_of_many_calls_is_read_as_often_as_one_call(make):
    replica = make()
    replica.serve()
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
    replica = make(server=True)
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
    replica.call("swap_two_rows")
    assert replica.serve_afresh() == 0
    assert not replica.engine.connector.scheduler_side._weights.epochs.is_isolated


@pytest.mark.parametrize(
    ("settings", "why"), [({"packed": True}, "pack"), ({"read_weights": False}, "read_weights is false")]
)
def test_an_engine_that_cannot_read_its_weights_is_isolated_and_says_why(make, caplog, settings, why):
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
    replica.call("reload_weights")
    replica.serve()
    executor.collective_rpc = lambda *arguments: call(*arguments)[:1] + earlier[-1][1:] * (fault == "late")
    replica.workers[1].change_one_value()
    replica.call("reload_weights")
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
    pause(replica)
    assert replica.serve_afresh(lora_request=lora) == FULL
    replica.serve()
    replica.call("put_adapter", 1, 2)
    replica.serve(longer, lora_request=lora)
    replica.serve(longer)
    other.call("put_adapter", 1, 2)
    assert (other.serve(longer, lora_request=lora), other.serve(longer)) == (0, 36)


@pytest.mark.parametrize("packed", [False, True])
def test_an_adapter_that_is_replaced_before_the_reset_loses_its_hits(make, tmp_path, packed):
    replica = make(packed=packed)
    lora = LoRARequest("style", 1, str(make_adapter(tmp_path)))
    replica.in_next_step(lambda: [worker.put_adapter(1, 1) for worker in replica.workers])  # as vLLM loads it
    replica.serve(lora_request=lora)
    for seed, hit in ((1, FULL), (2, 0), (3, 0)):
        for worker in replica.workers:
            worker.put_adapter(1, seed)
        plain_reset(replica)
        assert replica.serve(lora_request=lora) == hit


@pytest.mark.parametrize("order", [1, -1], ids=["weights first", "adapter first"])
def test_blocks_of_old_weights_are_withheld_whether_an_adapter_is_written_before_or_after(make, order):
    replica = make()
    lora = LoRARequest("trained", 1, "no such path")
    replica.call("put_adapter", 1, 1)
    replica.serve()
    replica.serve(lora_request=lora)
    replica.allow_old_kv()
    for update in [("swap_two_rows",), ("put_adapter", 1, 2)][::order]:
        replica.call(*update)
        replica.serve([1, 2])
    stored = set(replica.engine.stored_keys())
    for adapter in (None, lora):
        replica.add([*PROMPT, *OTHER_PROMPT], lora_request=adapter)
    replica.engine.run_to_idle()
    assert set(replica.engine.stored_keys()) == stored
    assert [replica.serve_afresh(lora_request=lora) for _ in range(2)] == [0, FULL]


def test_a_trainer_that_has_first_written_equal_weights_keeps_no_replica_apart(make):
    early, restarted = make(), make()
    early.serve(OTHER_PROMPT)
    restarted.call("tell_rank")  # a call that sets up a new replica
    restarted.serve(OTHER_PROMPT)
    for call in ("tell_rank", "swap_two_rows", "swap_two_rows"):
        early.call(call)
    early.serve()
    for replica in (early, restarted):
        replica.call("swap_two_rows")
    assert [early.serve_afresh(), restarted.serve()] == [0, FULL]
