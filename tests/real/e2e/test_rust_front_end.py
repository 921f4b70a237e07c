"""Real engines behind vLLM's Rust front end, which runs none of kvledger's code."""

import importlib.util
import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from harness.plan import ONE_THREAD_PER_RANK
from harness.serving import NAME, Served
from kvledger.cli import gauges
from kvledger.local_store.attachment import running_local_store
from kvledger.observe import metrics
from kvledger.observe.export.address import port_beside
from tests.support.processes import wait_until
from tests.support.releases import since
from tests.support.tiny_servers import PROMPTS, TOLERANCE, TinyModel, ask, assert_same_answer

pytestmark = [pytest.mark.needs_newest_vllm, since(36), pytest.mark.deep, pytest.mark.usefixtures("forked_engines")]


def write_adapter(folder: Path, seed: int) -> None:
    width = json.loads((folder / "llama/config.json").read_text())["hidden_size"]
    torch.manual_seed(seed)
    name = "base_model.model.model.layers.0.self_attn.q_proj.lora"
    tensors = {f"{name}_A.weight": torch.randn(8, width), f"{name}_B.weight": torch.randn(width, 8)}
    (folder / "adapter").mkdir(exist_ok=True)
    save_file(tensors, folder / "adapter/adapter_model.safetensors")
    about = {"r": 8, "lora_alpha": 8, "target_modules": ["q_proj"], "peft_type": "LORA"}
    (folder / "adapter/adapter_config.json").write_text(json.dumps(about))


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """Two data parallel engines, without a setting for the metrics."""
    folder = tmp_path_factory.mktemp("rust")
    vllm = importlib.util.find_spec("vllm")
    assert vllm is not None
    program = Path(shutil.copy(Path(str(vllm.origin)).with_name("vllm-rs"), folder))
    program.chmod(0o755)  # `./dev` unpacks the wheel without this bit
    variables = ONE_THREAD_PER_RANK | {
        "VLLM_USE_RUST_FRONTEND": "1",
        "VLLM_RUST_FRONTEND_PATH": str(program),
        "VLLM_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
        "VLLM_CPU_SIM_MULTI_NUMA": "0",  # with any value the engines may share a NUMA node; 1 would also bind cores
        "HF_HUB_OFFLINE": "1",
        "VLLM_LOGGING_LEVEL": "INFO",
        "KVLEDGER_EMBEDDED_DIR": str(folder / "store"),
        "KVLEDGER_GLOBAL_SEGMENT_SIZE": "256MiB",
    }
    model = TinyModel.make("llama", folder)
    write_adapter(folder, seed=0)
    lora = ["--dtype=bfloat16", "--enable-lora", "--max-lora-rank=8", f"--lora-modules=style={folder}/adapter"]
    with (
        running_local_store(folder / "store", 256 << 20),
        model.serving(folder / "server.log", variables, "--data-parallel-size=2", *lora) as served,
    ):
        yield served


@pytest.fixture
def page(served):
    api_port = int(served.url.rpartition(":")[2])
    return Served(f"http://127.0.0.1:{port_beside(api_port)}", served.log)


def save(served, page, prompt, **more):
    before = page.total(metrics.JOBS.full_name, kind="store")
    answer = ask(served, prompt, engine=0, **more)
    wait_until(lambda: page.total(metrics.JOBS.full_name, kind="store") > before)
    wait_until(lambda: not page.total(metrics.OPEN_JOBS.full_name))
    return answer


def test_the_metrics_port_watch_and_the_log_show_the_hits_that_vllm_counts(served, page):
    computed = save(served, page, PROMPTS[0])
    loaded = ask(served, PROMPTS[0], engine=1)
    assert loaded.hit_tokens == 448
    assert_same_answer(loaded, computed, TOLERANCE["bfloat16"])
    labels = {"model_name": NAME, "engine": "1"}
    hits = served.total("vllm:prompt_tokens_by_source_total", source="external_kv_transfer", **labels)
    assert hits >= 448
    wait_until(lambda: page.total(metrics.HIT_TOKENS.full_name, source=metrics.MEMORY, **labels) == hits)
    wait_until(lambda: page.total(metrics.OBJECTS.full_name, operation="get", **labels) == hits / 32)
    assert page.total(metrics.FAULTS.full_name) == 0
    assert gauges.scrape(served.url)["1"][metrics.HIT_TOKENS.series(metrics.MEMORY)] == hits
    assert gauges.scrape(served.url)["1"][gauges.CACHED_TOKENS] >= hits
    assert gauges.scrape(served.url)["1"][gauges.PROMPT_TOKENS] >= len(PROMPTS[0])
    wait_until(lambda: "KV Transfer metrics: hit_tokens=" in served.log.read_text())


def test_a_salt_and_the_options_of_a_request_reach_the_connector(served, page):
    save(served, page, PROMPTS[1], cache_salt="first tenant")
    assert ask(served, PROMPTS[1], engine=1, cache_salt="second tenant").hit_tokens == 0
    assert ask(served, PROMPTS[1], engine=1, cache_salt="first tenant").hit_tokens == 224
    save(served, page, PROMPTS[2])
    assert ask(served, PROMPTS[2], engine=1, kv_transfer_params={"kvledger": {"load": False}}).hit_tokens == 0


def test_an_adapter_is_shared_until_its_files_change(served, page):
    first, second = PROMPTS[3][:100], PROMPTS[4][:100]
    save(served, page, first, model="style")
    save(served, page, second, model="style")
    assert ask(served, first, engine=1).hit_tokens == 0
    assert ask(served, first, engine=1, model="style").hit_tokens == 96
    write_adapter(served.log.parent, seed=1)
    assert ask(served, second, engine=1, model="style").hit_tokens == 0


def test_new_weights_get_new_keys_and_the_metrics_say_so(served, page):
    """This must be the last test of the server."""

    def prefixes():
        return {dict(labels)["key_prefix"] for labels, value in page.scrape()[metrics.INFO.full_name].items() if value}

    assert len(prefixes()) == 1
    served.call("/collective_rpc", {"method": "reset_weights"})
    served.call("/reset_prefix_cache", method="POST")
    assert ask(served, PROMPTS[0], engine=0).hit_tokens == 0
    wait_until(lambda: len(prefixes()) == 2)
