"""A model's name in place of its sizes. `models.json` has what vLLM's caches took in a real store."""

import json

import pytest

from kvledger.analysis.sizing.models import MEASURED, ModelError, model_sizes
from tests.simulated.published.catalog import config_of
from tests.simulated.published.table import PAGE, size_cells

ROWS = json.loads(MEASURED.read_bytes())
LLAMA = config_of("Llama 3.1 70B")


@pytest.fixture(autouse=True)
def hub_cache(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    return tmp_path / "hub"


def saved(folder, config, encoding="utf-8"):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config), encoding=encoding)
    return str(folder)


def sizes(*arguments):
    found = model_sizes(*arguments)
    return found.token_bytes, found.state_bytes


def test_each_model_has_the_sizes_of_its_first_row_in_the_manual():
    first_rows = {}
    for line in PAGE.read_text(encoding="utf-8").splitlines():
        if " KiB |" in line:
            name, *_, token, state = (cell.strip(" \\*") for cell in line.split("|")[1:-1])
            first_rows.setdefault(name, [token, state])
    assert {row["name"]: size_cells(*sizes(row["name"])) for row in ROWS} == first_rows


@pytest.mark.parametrize(
    ("given", "name"),
    [
        ("meta-llama/Meta-Llama-3.1-70B-Instruct", "Llama 3.1 70B"),
        ("llama3.3:70b", "Llama 3.1 70B"),
        ("deepseek-ai/DeepSeek-R1-0528", "DeepSeek V3"),
        ("deepseek-ai/DeepSeek-V3.2-Exp", "DeepSeek V3.2"),
        ("deepseek-ai/DeepSeek-V4-Flash", "DeepSeek V4 Flash"),
        ("google/gemma-4-31B-it", "Gemma 4 31B"),
        ("zai-org/GLM-5.2-FP8", "GLM-5.2"),
        ("openai/gpt-oss-120b", "gpt-oss 120B"),
        ("moonshotai/Kimi-K3", "Kimi K3"),
        ("nvidia/NVIDIA-Nemotron-3-Super-120B-A12B-FP8", "Nemotron 3 Super"),
        ("Qwen/Qwen3-Next-80B-A3B-Thinking", "Qwen3-Next 80B"),
        ("Qwen/Qwen3.5-397B-A17B", "Qwen3.5 397B"),
    ],
)
def test_usual_names_need_no_network(given, name):
    assert model_sizes(given).name == name


@pytest.mark.parametrize("kv_type", ["bfloat16", "fp8_e4m3"])
@pytest.mark.parametrize(
    "name",
    [
        "DeepSeek V3",
        "Gemma 4 31B",
        "gpt-oss 120B",
        "Kimi K2.5",
        "Llama 3.1 70B",
        "MiniMax-M2.7",
        "Qwen3 235B",
        "Qwen3-Next 80B",
        "Qwen3-VL 235B",
    ],
)
def test_a_configuration_gives_the_measured_sizes(tmp_path, name, kv_type):
    folder = saved(tmp_path, config_of(name), "utf-8-sig")
    assert sizes(folder, kv_type) == pytest.approx(sizes(name, kv_type), rel=0.01)


def test_auto_means_what_it_means_in_vllm(tmp_path):
    assert [model_sizes("MiniMax-M2.7", given).kv_type for given in (None, "auto")] == ["fp8", "bf16"]
    (tmp_path / "hf_quant_config.json").write_text('{"quantization": {"kv_cache_quant_algo": "FP8"}}')
    assert model_sizes(saved(tmp_path, LLAMA), "auto").kv_type == "fp8"


def test_a_folders_name_counts_only_if_its_configuration_is_not_calculated(tmp_path):
    folder = tmp_path / "Kimi-K3"
    assert sizes(saved(folder, config_of("Kimi K3"))) == sizes("Kimi K3")
    assert sizes(saved(folder, LLAMA)) == pytest.approx(sizes("Llama 3.1 70B"), rel=0.01)


def test_a_downloaded_model_needs_no_network(hub_cache):
    model = hub_cache / "models--ours--tuned"
    saved(model / "snapshots" / "abc", LLAMA)
    (model / "refs").mkdir()
    (model / "refs" / "main").write_text("abc")
    assert sizes("ours/tuned") == pytest.approx(sizes("Llama 3.1 70B"), rel=0.01)


@pytest.mark.parametrize(
    ("name", "kv_type", "message"),
    [
        ("Llama 3.1 8B", None, "such as 'Llama 3.1 70B'"),
        ("deepseek-ai/DeepSeek-R1-Distill-Qwen-7B", None, "Hugging Face gives no config.json"),
        ("nvidia/Qwen3-235B-A22B-NVFP4", None, "give --kv-cache-dtype bf16 or fp8"),
        ("Kimi K3", "nvfp4", "not measured with nvfp4"),
        ("Kimi K3", "int3", "--kv-cache-dtype 'int3'"),
        ("", None, "no directory"),
    ],
)
def test_a_name_is_never_guessed(name, kv_type, message):
    with pytest.raises(ModelError, match=message):
        model_sizes(name, kv_type)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (config_of("DeepSeek V3.2"), "model_type 'deepseek_v32'"),
        (LLAMA | {"sliding_window": 4096}, "has sliding_window"),
        (LLAMA | {"layer_types": ["mamba"] * 80}, "layer_types"),
        (LLAMA | {"num_key_value_heads": None}, "num_key_value_heads in its config.json is missing"),
        ([], "no readable config.json"),
    ],
)
def test_an_unsure_configuration_is_refused_with_the_remedy(tmp_path, config, message):
    with pytest.raises(ModelError, match=f"{message}.*--token-size"):
        model_sizes(saved(tmp_path, config))
