"""`kvledger verify` with real engines. Most run a tiny Qwen3-Next that has one KV head and recurrent state."""

import contextlib
import json
import random
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import requests

from harness.cluster import running_cluster
from harness.model import default_model
from harness.plan import ONE_THREAD_PER_RANK
from harness.store_secret import store_secret
from kvledger.mooncake.master_http import list_keys
from tests.support import warm
from tests.support.demos import BOUND_S
from tests.support.families import make_draft, make_family
from tests.support.processes import environment, wait_until
from tests.support.releases import until
from tests.support.stores import Objects

pytestmark = pytest.mark.usefixtures("forked_engines")

ENGINE = ["--dtype=bfloat16", "--max-model-len=2048", "--block-size=32", "--enforce-eager", "--max-num-seqs=8"]
ENGINE += ["--max-num-batched-tokens=512", "--kv-cache-memory-bytes=67108864"]
VARIABLES = ONE_THREAD_PER_RANK | {
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # a single rank then needs no process of its own
    "VLLM_LOGGING_LEVEL": "INFO",  # the test engine of other tests sets CRITICAL when it is imported
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "KVLEDGER_GLOBAL_SEGMENT_SIZE": "256MiB",
}
WITH_WRONG_BYTES = "--kv-transfer-config.kv_connector_module_path=tests.formal.twins.wrong_bytes"
WITH_WRONG_COPIES = "--kv-transfer-config.kv_connector_module_path=tests.formal.twins.served_shares_as_copies"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_family("qwen3_next_one_head", tmp_path_factory.mktemp("model"), default_model(1))


@pytest.fixture
def temporary(tmp_path_factory):
    """The command's folder for temporary files. Its path is short, because vLLM puts sockets there."""
    return tmp_path_factory.mktemp("t")


@pytest.fixture
def start(temporary):
    with contextlib.ExitStack() as stack:

        def started(*arguments, **variables):
            command = [sys.executable, "-m", "kvledger", "verify", *map(str, arguments), "--json"]
            environ = environment(**VARIABLES | {"TMPDIR": str(temporary)} | variables)
            process = stack.enter_context(subprocess.Popen(command, env=environ, stdout=subprocess.PIPE))
            stack.callback(process.terminate)
            return process

        yield started


def outcome(process):
    output, _ = process.communicate(timeout=BOUND_S)
    return process.returncode, json.loads(output)


@pytest.fixture
def production(tmp_path):
    """A master that holds the objects "0" and "1", and the variables that name it."""
    with (
        running_cluster(tmp_path, 256 << 20) as cluster,
        contextlib.closing(Objects(cluster.master_address)) as objects,
    ):
        objects.put(range(2))
        http = f"127.0.0.1:{cluster.metrics_port}"
        variables = {"MOONCAKE_MASTER": cluster.master_address, "KVLEDGER_MASTER_HTTP": http}
        yield cluster, variables | {"KVLEDGER_STORE_SECRET": store_secret()}


@pytest.mark.parametrize("setting", ["STORE_SECRET", pytest.param("SECRET_FILE", marks=pytest.mark.long)])
def test_a_right_engine_passes_and_leaves_the_store_as_it_was(start, model, production, temporary, setting):
    cluster, variables = production
    variables["KVLEDGER_DISK_DIR"] = str(temporary / "disk")
    variables[f"KVLEDGER_{setting}"] = str(temporary / "secret")
    (temporary / "secret").write_text(random.Random(0).randbytes(32).hex())
    server = ["--api-key", "secret", "--served-model-name", "mine", "--port", cluster.metrics_port]
    # On a CPU with AVX-512 BF16, vLLM keeps the state in float32. A step of 512 tokens is then too short for a long prompt.
    steps = "--max-num-batched-tokens=640"

    code, report = outcome(start(model, *ENGINE, steps, *server, **variables))

    assert (code, report["verdict"], report["faults"], report["warnings"]) == (0, "pass", {}, []), report
    assert cluster.master_address in report["store"]
    assert report["engine"]["has_state"]
    assert len({prompt["hit_tokens"] for prompt in report["prompts"]}) >= 3
    for prompt in report["prompts"]:
        assert min(prompt["store_hit_s"], prompt["disk_hit_s"], prompt["compared_blocks"]) > 0
        assert prompt["same_tokens"]
        assert isinstance(prompt["difference_of_other_prefix"], float)
    assert list_keys(cluster.metrics_port) == ["0", "1"]
    assert not list(temporary.glob("kvledger-verify-*"))
    assert not (temporary / "disk").exists()


@pytest.mark.deep
@pytest.mark.parametrize("family", ["gemma3n", "gemma4", "gpt_oss", "granite4", "llama4"])
def test_each_family_passes(start, family, tmp_path):
    """The other tests of this file run Llama and Qwen3-Next."""
    model = make_family(family, tmp_path / family, default_model(1))
    # vLLM's Mamba-2 for CPUs fails in a step that crosses the end of a block.
    # On a CPU with AVX-512 BF16, its kernel for bfloat16 also refuses the width of this tiny model.
    flags = ["--max-num-batched-tokens=31", "--dtype=float32"] if family == "granite4" else []
    code, report = outcome(start(model, *ENGINE, *flags, KVLEDGER_DISK_DIR=str(tmp_path / "disk")))
    assert (code, report["verdict"], report["faults"]) == (0, "pass", {}), report


def named(report):
    """For each prompt that fails: the tier, rank, layer and blocks of each difference."""
    failed = [prompt for prompt in report["prompts"] if prompt["verdict"] != "pass"]
    return {prompt["name"]: [tuple(wrong.values()) for wrong in prompt["wrong_blocks"]] for prompt in failed}


def test_fault_a_bit_a_state_and_two_swapped_blocks_of_one_rank_are_named(start, model):
    """Both ranks hold the same KV head, so the other rank has the right bytes. The last two prompts have no fault."""
    attention, state = "model.layers.2.self_attn.attn", "model.layers.4.linear_attn"
    faults = f"flip_bit:{attention} flip_bit:{state} swap_blocks:{attention}"

    code, report = outcome(start(model, "-tp", "2", *ENGINE, WITH_WRONG_BYTES, KVLEDGER_TEST_FAULTS=faults))

    assert (code, report["verdict"], report["faults"], len(report["prompts"])) == (1, "fail", {}, 5), report
    assert named(report) == {
        "shortest hit": [("memory", 1, attention, [0])],
        "ends with a block": [("memory", 1, state, [0])],
        "several blocks": [("memory", 1, attention, [0, 1])],
    }
    assert f"rank 1, layer {attention}, block 0" in report["reason"]


@until(33)  # later, vLLM's CPU runner without Triton refuses speculative decoding
def test_fault_a_drafts_kv_a_file_and_the_oldest_block_of_a_window_are_named(start, tmp_path):
    model = make_family("llama_with_window", tmp_path / "model", default_model(1))
    eagle = {"method": "eagle", "num_speculative_tokens": 2, "model": str(make_draft(model, tmp_path / "draft"))}
    target, draft = "model.layers.0.self_attn.attn", "model.layers.1.self_attn.attn"
    faults = f"lose_oldest:{draft} flip_bit_from_disk:{target} none lose_oldest:{target}"
    arguments = [*ENGINE, "--speculative-config", json.dumps(eagle), WITH_WRONG_BYTES]

    code, report = outcome(start(model, *arguments, KVLEDGER_TEST_FAULTS=faults, KVLEDGER_DISK_DIR=str(tmp_path)))

    assert (code, report["verdict"], report["faults"]) == (1, "fail", {}), report
    assert named(report) == {
        "shortest hit": [("memory", 0, draft, [0]), ("disk", 0, draft, [0])],
        "ends with a block": [("disk", 0, target, [0])],
        "beyond the window of 96": [("memory", 0, target, [2]), ("disk", 0, target, [2])],
    }


def test_fault_ranks_that_load_each_others_state_fail(start, model):
    """kvledger takes these ranks for copies, and the check must not believe it."""
    code, report = outcome(start(model, "-tp", "2", *ENGINE, WITH_WRONG_COPIES, KVLEDGER_TEST_CHECKED="0"))
    assert (code, report["verdict"], report["faults"]) == (1, "fail", {}), report
    layers = {layer for wrong in named(report).values() for _, _, layer, _ in wrong}
    assert layers == {f"model.layers.{number}.linear_attn" for number in (0, 1, 3, 4)}


def test_fault_that_the_engine_finds_itself_fails_too(start, model):
    code, report = outcome(start(model, "-tp", "2", *ENGINE, WITH_WRONG_COPIES, KVLEDGER_TEST_CHECKED="1"))
    assert (code, report["verdict"]) == (1, "fail"), report
    assert "stopped all saves and loads" in report["reason"]
    assert "store_copies_once" in report["reason"]


def test_ctrl_c_ends_the_engine_and_removes_its_objects(start, model, production, temporary):
    cluster, variables = production
    variables[warm.VARIABLE] = ""  # the test looks at the command's own processes
    process = start(model, *ENGINE, **variables)

    def has_stored_a_block():
        return any("kvledger-verify-" in key and "@g0@" in key for key in list_keys(cluster.metrics_port))

    wait_until(lambda: has_stored_a_block() or process.poll() is not None, BOUND_S, pause_s=0.05)
    family = psutil.Process(process.pid).children(recursive=True)
    [server] = psutil.Process(process.pid).children()
    [(host, port)] = {one.laddr for one in server.net_connections() if one.status == psutil.CONN_LISTEN}
    assert host == "127.0.0.1"
    assert requests.post(f"http://{host}:{port}/reset_prefix_cache", timeout=60).status_code == 401
    process.send_signal(signal.SIGINT)

    code, report = outcome(process)
    assert (code, report["verdict"]) == (130, "not checked"), report
    wait_until(lambda: all(map(has_ended, family)), BOUND_S)
    assert list_keys(cluster.metrics_port) == ["0", "1"]
    assert not list(temporary.glob("kvledger-verify-*"))


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_an_engine_that_does_not_start_is_not_checked_and_shows_the_cause(start, model):
    code, report = outcome(start(model, *ENGINE, "--kv-cache-memory-bytes=4096"))
    assert (code, report["verdict"]) == (3, "not checked"), report
    assert "No available memory for the cache blocks" in report["reason"]
    assert "Traceback" in Path(report["log"]).read_text()
