"""Each published model, with default settings: kvledger starts, hits are right, and a lost object is harmless."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from kvledger.keys import fingerprint
from tests.simulated.published import table
from tests.simulated.published.catalog import DEPLOYMENTS, Deployment
from tests.simulated.published.client import running_trials
from tests.support.releases import since, until
from tests.support.secret_files import FIRST, write_secrets

pytestmark = [pytest.mark.starts_first, since(35)]
FALSE_COPIES = ["qwen3.5-397b-tp8", "mimo-v2-flash-tp8"]
"""They have more ranks than KV heads, but each rank has its own recurrent state, or its own heads in the window layers."""
OF_0_4_0 = tomllib.loads(Path(__file__).with_name("namespaces.toml").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("published")) as trials:
        yield trials


@pytest.fixture(params=DEPLOYMENTS)
def report(request, trials):
    return trials.report(request.param)


def test_kvledger_starts_where_the_in_tree_connector_does(report):
    assert report["in_tree_refusal"] is None
    assert report["refusal"] is None


def test_vllms_own_layers_and_libraries_are_no_foreign_code(report):
    assert report["foreign_code"] == []


def test_the_reference_is_a_right_hit_in_vllms_own_cache(report):
    own = report["own_hit"]
    assert not own["loaded"]
    assert own["hit_tokens"] > 0
    assert own["hit_blocks"]
    assert own["wrong"] == []


def test_a_hit_gives_each_rank_its_own_bytes(report):
    assert report["store_hit"]["loaded"]
    assert report["store_hit"]["wrong"] == []


def test_a_hit_is_as_long_as_vllms_own(report):
    assert report["store_hit"]["hit_tokens"] == report["own_hit"]["hit_tokens"]
    assert report["store_hit"]["hit_blocks"] == report["own_hit"]["hit_blocks"]


def test_a_third_turn_hits_what_it_hits_in_vllms_own_cache(report):
    own, loaded = report["third_turn_own"], report["third_turn_store"]
    assert own["hit_tokens"] >= report["own_hit"]["hit_tokens"]
    assert loaded == own | {"loaded": True, "wrong": []}


def test_exactly_the_models_own_plain_floats_count_for_the_nan_check(report):
    plain = {"auto", "fp8", "state of torch.float32", "state of torch.bfloat16"}
    assert report["nan_checks"]
    assert report["nan_checks"] == [[kind, kind in plain] for kind, _ in report["nan_checks"]]


def test_sixteen_busy_conversations_hit_their_previous_turns(trials):
    """The states of one round have 600 MiB, which is three times the saves' staging memory.

    A simulated step takes no time, so each load is slower than computing.
    """
    engine = Deployment("Qwen3-Next 80B", 1)
    # No kernel runs, so computing takes no time, and every load would be declined.
    report = trials.ask("chat_at_once", engine, global_segment_size="4GiB", decline_slow_loads="false")
    later = [(turn, answer) for turn, answers in enumerate(report["turns"]) if turn for answer in answers]
    hits = [answer["hit_tokens"] == turn * report["block_size"] for turn, answer in later]
    assert sum(hits) >= 0.95 * len(hits) > 0
    assert [answer["wrong"] for _, answer in later if answer["wrong"]] == []


def test_a_lost_object_costs_only_a_computation(report):
    lost = report["lost_object"]
    assert lost["loaded"]
    assert lost["hit_tokens"] < report["store_hit"]["hit_tokens"]
    assert lost["wrong"] == []
    assert lost["tokens"] == 1


@pytest.mark.parametrize(
    ("deployment", "objects_per_block", "token_bytes"),
    [
        # 24 MLA layers, each with a latent vector of 512 + 64 numbers in bfloat16
        ("kimi-k3-tp8", 1, 24 * (512 + 64) * 2),
        # 15 attention layers and the draft's, each with 2 heads of 256 keys and 256 values in bfloat16
        ("qwen3.5-397b-tp8", 2, 16 * 2 * (256 + 256) * 2),
    ],
)
def test_copies_beside_recurrent_state_are_stored_once(trials, deployment, objects_per_block, token_bytes):
    stored = trials.report(deployment)["stored"]
    [attention] = [group for group in stored if group["kind"] == "full"]
    assert attention["objects"] == attention["blocks"] * objects_per_block
    assert attention["bytes"] / attention["tokens"] == pytest.approx(token_bytes, rel=0.001)  # checksums add a little
    assert {group["objects"] / group["blocks"] for group in stored if group["kind"] == "state"} == {8}


@pytest.mark.parametrize("deployment", FALSE_COPIES)
def test_the_marks_show_shares_that_are_taken_for_copies(trials, deployment):
    report = trials.report(deployment, fault={"checked": False})
    assert report["own_hit"]["wrong"] == []
    assert report["store_hit"]["wrong"]


@pytest.mark.parametrize("deployment", FALSE_COPIES)
def test_ranks_that_compare_their_bytes_store_and_load_no_false_copy(trials, deployment):
    report = trials.report(deployment, fault={"checked": True})
    assert report["stored"] == []
    assert not report["store_hit"]["loaded"]
    assert report["store_hit"]["wrong"] == []
    assert report["store_hit"]["tokens"] == 1


@pytest.mark.parametrize(
    ("deployment", "has_folder"),
    [("qwen3.5-397b-tp8", False), ("deepseek-v4-flash-tp4", False), ("gpt-oss-120b-tp2", True)],
)
def test_a_secret_changes_no_hit(trials, tmp_path, deployment, has_folder):
    folder = {"disk_dir": str(tmp_path / "disk")} if has_folder else {}
    report = trials.report(deployment, secret_file=write_secrets(tmp_path / "secret", FIRST), **folder)
    assert {name for group in report["stored"] for name in group["formats"]} == {"kvl4"}
    assert report["store_hit"] == report["own_hit"] | {"loaded": True, "wrong": []}
    lost = report["lost_object"]
    assert lost["hit_tokens"] < report["store_hit"]["hit_tokens"]
    assert (lost["loaded"], lost["wrong"], lost["tokens"]) == (True, [], 1)


@since(36)
@until(36)
@pytest.mark.parametrize("deployment", OF_0_4_0["namespaces"])
def test_the_keys_are_those_of_0_4_0(trials, deployment):
    report = trials.report(deployment)
    assert {name for group in report["stored"] for name in group["namespaces"]} == {fingerprint(report["facts"])}
    # Another release of Transformers gives other keys on purpose.
    assert fingerprint(report["facts"] | {"releases": OF_0_4_0["releases"]}) == OF_0_4_0["namespaces"][deployment]


YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768}
ON_TWO_HOSTS = {"engram": True, "data_parallel_size": 2, "data_parallel_size_local": 1}


def hit_once(trials, model, ranks=2, **arguments):
    kv_type = "fp8" if model == "DeepSeek V4.1" else "auto"
    report = trials.ask("hit_once", Deployment(model, ranks, kv_type=kv_type), arguments=arguments)
    assert (report["hit"]["loaded"], report["hit"]["wrong"]) == (True, [])
    assert report["hit"]["hit_tokens"] > 0
    return report


@since(36)
@pytest.mark.parametrize(
    ("model", "arguments"),
    [
        ("MiniMax-M2.7", {"hf_overrides": {"rope_scaling": YARN}}),
        ("GLM-5.2", {"hf_overrides": {"rope_parameters": YARN | {"rope_theta": 1000000}}}),
        ("DeepSeek V4.1", ON_TWO_HOSTS),
    ],
    ids=["a value is added", "a value is overwritten", "Engram tables on two hosts"],
)
def test_an_engine_hits_although_the_build_edits_the_configuration(trials, model, arguments):
    of_scheduler, of_ranks = hit_once(trials, model, **arguments)["configs"]
    assert of_scheduler != of_ranks, "this case no longer shows anything"


@since(36)
def test_an_override_is_shared_between_tensor_parallel_sizes_and_never_with_other_values(trials):
    def namespace(ranks, **changed):
        return hit_once(trials, "MiniMax-M2.7", ranks, hf_overrides={"rope_scaling": YARN | changed})["namespace"]

    assert namespace(1) == namespace(2) != namespace(2, factor=2.0)


@since(36)
def test_an_engine_hits_although_its_pipeline_stages_differ(trials):
    """The first stage has only linear attention, so only the second stage takes the cache's type from the checkpoint."""
    fp8 = {"type": "float", "num_bits": 8, "strategy": "tensor", "symmetric": True, "dynamic": False}
    scheme = {"quant_method": "compressed-tensors", "format": "float-quantized", "config_groups": {}, "ignore": []}
    overrides = {"quantization_config": scheme | {"kv_cache_scheme": fp8}}
    report = hit_once(trials, "Qwen3-Next 80B", 1, hf_overrides=overrides, partition="3,13", pipeline_parallel_size=2)
    _, first, second = report["configs"]
    assert first != second, "this case no longer shows anything"


@pytest.mark.parametrize(
    ("engine", "other", "shown_by"),
    [
        (
            Deployment("Qwen3-Next 80B", 1, backend="FLASH_ATTN", layout="LBHNC"),
            {"backend": "FLASHINFER"},
            "kernel_blocks",
        ),
        # With this model, the kernels of both GPUs take the same block sizes. So the specs are equal.
        (Deployment("Llama 2 7B", 1, kv_type="nvfp4", layout="LBHNC"), {"device": "B200"}, "linear_scales"),
    ],
    ids=["FlashAttention and FlashInfer", "NVFP4"],
)
def test_engines_with_other_formats_of_one_size_never_share(trials, engine, other, shown_by):
    first, second = (trials.ask("describe", one) for one in (engine, replace(engine, **other)))
    assert first["page_bytes"] == second["page_bytes"]
    assert first[shown_by] != second[shown_by]
    assert first["facts"] != second["facts"]


@since(36)
def test_deepseek_v41_has_other_keys_on_ampere_where_its_indexer_is_smaller(trials):
    """The indexer's spec is in no fact. But vLLM then makes other cache groups, and each key has its group's number."""
    engines = [Deployment("DeepSeek V4.1", 1, kv_type="nvfp4_ds_mla", device=name) for name in ("A100", "B200")]
    first, second = (trials.ask("describe", engine) for engine in engines)
    assert first["page_bytes"] != second["page_bytes"]
    assert first["facts"] != second["facts"] or set(first["stored_groups"]).isdisjoint(second["stored_groups"])


@pytest.mark.parametrize(("device", "kv_type"), [("A100", "auto"), ("B200", "fp8")])
def test_generations_with_one_format_share(trials, device, kv_type):
    engine = Deployment("Llama 2 7B", 1, kv_type=kv_type, backend="FLASHINFER", layout="LBHNC")
    first, second = (trials.ask("describe", one) for one in (engine, replace(engine, device=device)))
    assert first["facts"] == second["facts"]


def test_nvfp4_is_not_shared_with_other_tensor_parallel_sizes(trials):
    assert trials.report("llama-3.1-70b-tp4")["shares_heads"]
    assert not trials.report("llama-3.1-70b-nvfp4-tp4")["shares_heads"]


@since(36)
@pytest.mark.parametrize(("name", "dtype"), [("int8", "torch.int8"), ("fp8", "torch.float8_e4m3fn")])
def test_vllm_itself_refuses_a_state_of_8_bits_beside_a_connector(trials, name, dtype):
    """When this fails, let `model.build_model` pass the type as an argument, and change the table's text."""
    deployment = DEPLOYMENTS[f"nemotron-3-super-{name}-tp4"]
    assert dtype in trials.report(deployment.name)["state_types"]
    by_default, with_its_kernel = trials.ask("configure_state", deployment)["refusals"]
    assert "not supported by the triton Mamba decode backend" in by_default
    assert "incompatible with KV connectors" in with_its_kernel


def test_the_table_of_the_docs_is_up_to_date(trials, tmp_path):
    renewed = tmp_path / table.PAGE.name
    renewed.write_text(table.renewed_page(trials.report), encoding="utf-8")
    assert table.PAGE.read_text(encoding="utf-8") == renewed.read_text(encoding="utf-8"), f"cp {renewed} {table.PAGE}"


@since(36)
def test_the_sizes_of_plan_are_up_to_date(trials, tmp_path):
    renewed = tmp_path / table.MEASURED.name
    renewed.write_text(table.renewed_sizes(trials), encoding="utf-8")
    assert table.MEASURED.read_bytes() == renewed.read_bytes(), f"cp {renewed} {table.MEASURED}"
