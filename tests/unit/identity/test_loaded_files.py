"""The facts describe the files that vLLM has read, where it has found them. vLLM's own loader finds the files here."""

import json
import mmap
import os
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest
from vllm import envs
from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

from kvledger.identity import hub, loaded_files, weights
from kvledger.identity.model import model_facts
from kvledger.runtime import file_watch
from kvledger.settings.loading import load_settings
from kvledger.vllm_glue import loading
from tests.support.limits import HANG_S
from tests.unit.identity.engines import (
    COMMIT_A,
    COMMIT_B,
    counted_reads,
    engine_config,
    make_model,
    make_snapshot,
    poke,
    restart,
    save_tensors,
    tensors,
)
from tests.unit.refusals import refuses

SETTINGS = load_settings({}, {})


class Start:
    """An engine's start, step by step."""

    def __init__(self, model, **engine):
        self.config = engine_config(model, **engine)

    def load(self, *second_sources):
        loading.on_weight_files(loaded_files.loader_found)
        loaded_files.begin_load(self.config, SETTINGS)
        draft = getattr(self.config.speculative_config, "draft_model_config", None)
        models = [{"model_or_path": one.model} for one in (self.config.model_config, draft) if one]
        for source in (*models, *second_sources):
            loader = DefaultModelLoader(self.config.load_config)
            loader._get_weights_iterator(loader.Source(**{"revision": None} | source))
        return self

    def facts(self, model=None):
        return model_facts(model or self.config.model_config, self.config.load_config, SETTINGS)


def await_digests():
    for thread in threading.enumerate():
        if thread.name == "kvledger-digest":
            thread.join(HANG_S)


@pytest.fixture
def model(tmp_path):
    yield make_model(tmp_path / "m")
    await_digests()


def replace_the_weights(model):
    save_tensors(model / "new", 1)
    (model / "new").replace(model / "model.safetensors")


def add_a_shard(model):
    save_tensors(model / "second.safetensors", 1)


def edit_the_config(model):
    (model / "config.json").write_text(
        json.dumps(json.loads((model / "config.json").read_text()) | {"rms_norm_eps": 0.5})
    )


def add_a_quantization(model):
    (model / "hf_quant_config.json").write_text("{}")


@pytest.mark.parametrize("in_hub", [False, True])
@pytest.mark.parametrize(
    "change", [replace_the_weights, lambda model: poke(model / "model.safetensors", 100_000, 1), edit_the_config]
)
def test_a_file_that_changes_after_the_load_is_refused(model, tmp_path, change, in_hub):
    folder = make_snapshot(tmp_path / "hub", COMMIT_A) if in_hub else model
    start = Start(folder).load()
    change(folder)
    with refuses("model", naming="has changed while the engine was starting"):
        start.facts()
    assert Start(folder).load().facts()


def overwrite(file, data=b"\x77"):
    """In place, with the same size and the old mtime, as `rsync --inplace --times` does."""
    times = file.stat()
    with file.open("r+b") as content:
        content.seek(100_000)
        content.write(data)
    os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))


def overwrite_with_other_weights(file):
    overwrite(file, b"\x77" * (file.stat().st_size - 100_000))


def overwrite_through_a_mapping(file):
    times = file.stat()
    with file.open("r+b") as content, mmap.mmap(content.fileno(), 0) as mapped:
        mapped[100_000] ^= 1
    os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))


def overwrite_and_restore(file):
    old = file.read_bytes()[100_000:100_001]
    overwrite(file)
    overwrite(file, old)


def swap_and_restore(file):
    aside = (file := file.resolve()).rename(file.with_name("aside"))
    save_tensors(file, 1)
    aside.replace(file)


METADATA = {
    "chmod": lambda file: file.chmod(file.stat().st_mode),
    "chown": lambda file: os.chown(file, os.getuid(), os.getgid()),
    "utime": os.utime,
    "touch": lambda file: subprocess.run(["touch", file], check=True, timeout=HANG_S),
    "link": lambda file: file.with_name("link").hardlink_to(file.resolve()),
    "xattr": lambda file: os.setxattr(file, "user.backup", b"1"),
}


@pytest.fixture(params=["folder", "hub"])
def folder(request, model, tmp_path):
    return model if request.param == "folder" else make_snapshot(tmp_path / "hub", COMMIT_A)


@pytest.fixture
def start_with(folder, monkeypatch):
    """A start in which the weight file gets a change after vLLM has read it, and before or after kvledger has."""

    def start_with(change, *, is_digest_done, is_local=True):
        if not is_local:  # the kernel reports nothing of what another host does to a file
            monkeypatch.setattr(file_watch._libc, "inotify_add_watch", lambda *_: 1)
            monkeypatch.setattr(file_watch, "is_local", lambda _: False)
        has_begun, may_read = threading.Event(), threading.Event()
        in_parallel = weights.in_parallel

        def delayed(*arguments):
            has_begun.set()
            if threading.current_thread() is not threading.main_thread():
                assert may_read.wait(HANG_S)
            return in_parallel(*arguments)

        for module in (weights, hub):
            monkeypatch.setattr(module, "in_parallel", delayed)
        start, file = Start(folder).load(), folder / "model.safetensors"
        try:
            assert has_begun.wait(HANG_S)
            if is_digest_done:
                may_read.set()
                await_digests()
            change(file)
        finally:
            may_read.set()
        return start

    return start_with


@pytest.mark.parametrize(("is_digest_done", "is_local"), [(True, True), (False, True), (True, False)])
@pytest.mark.parametrize("name", METADATA)
def test_a_change_of_metadata_keeps_the_facts(folder, start_with, name, is_digest_done, is_local):
    start = start_with(METADATA[name], is_digest_done=is_digest_done, is_local=is_local)
    assert start.facts() == start.facts() == Start(folder).facts()


@pytest.mark.parametrize("name", ["chmod", "chown"])
def test_a_chmod_by_another_host_during_the_first_reading_keeps_the_facts(folder, start_with, name, monkeypatch):
    monkeypatch.setattr(weights, "FULL_BELOW", 0)  # the samples of a small checkpoint are all of it
    start = start_with(METADATA[name], is_digest_done=False, is_local=False)
    assert start.facts() == start.facts() == Start(folder).facts()


@pytest.mark.parametrize("change", [overwrite_with_other_weights, lambda file: (overwrite(file), os.utime(file))])
def test_another_hosts_write_to_a_large_checkpoint_during_the_first_reading_is_refused(start_with, change, monkeypatch):
    monkeypatch.setattr(weights, "FULL_BELOW", 0)
    start = start_with(change, is_digest_done=False, is_local=False)
    with refuses("model", naming="model.safetensors has changed"):
        start.facts()


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("is_digest_done", [True, False])
@pytest.mark.parametrize("change", [overwrite, overwrite_through_a_mapping])
def test_a_write_that_looks_like_a_change_of_metadata_is_refused(start_with, change, is_digest_done, is_local):
    start = start_with(change, is_digest_done=is_digest_done, is_local=is_local)
    with refuses("model", naming="model.safetensors has changed"):
        start.facts()


@pytest.mark.parametrize("change", [overwrite_and_restore, swap_and_restore])
def test_weights_that_were_others_for_a_while_are_refused(start_with, change):
    start = start_with(change, is_digest_done=True)
    with refuses("model", naming="model.safetensors has changed"):
        start.facts()


@pytest.mark.parametrize("change", [edit_the_config, add_a_quantization])
def test_a_configuration_that_changes_before_the_load_is_refused(model, change):
    start = Start(model)
    change(model)
    with refuses("model", naming=".json has changed"):
        start.load().facts()


def test_a_configuration_that_changes_while_vllm_reads_it_is_refused(model, monkeypatch):
    module = sys.modules["vllm.config.model"]
    read = module.get_config
    monkeypatch.setattr(module, "get_config", lambda *given, **more: (read(*given, **more), edit_the_config(model))[0])
    with refuses("model", naming="config.json has changed"):
        Start(model).load().facts()


@pytest.mark.parametrize("change", [replace_the_weights, add_a_shard])
def test_a_change_is_noticed_with_any_loader(model, change):
    config = engine_config(model, load_format="sharded_state")
    loaded_files.begin_load(config, SETTINGS)
    change(model)
    with refuses("model", naming=".safetensors has changed"):
        model_facts(config.model_config, config.load_config, SETTINGS)


def test_a_link_that_moves_to_the_next_checkpoint_is_refused(model, tmp_path):
    (latest := tmp_path / "latest").symlink_to(model)
    start = Start(latest).load()
    latest.unlink()
    latest.symlink_to(make_model(tmp_path / "next", weights=tensors(seed=1)))
    with refuses("model", naming="model.safetensors"):
        start.facts()


def test_a_draft_that_changes_is_refused(model, tmp_path):
    draft = make_model(tmp_path / "d")
    start = Start(
        model, speculative_config={"method": "eagle", "num_speculative_tokens": 2, "model": str(draft)}
    ).load()
    replace_the_weights(draft)
    assert "repositories" not in start.facts()["weights"]
    with refuses("model", str(draft)):
        start.facts(start.config.speculative_config.draft_model_config)


def test_new_weights_before_the_load_and_other_files_after_it_do_no_harm(model, monkeypatch):
    monkeypatch.setattr(weights, "FULL_BELOW", 0)
    start = Start(model)
    replace_the_weights(model)
    expected = Start(model).facts()
    start.load()
    (model / "README.md").write_text("new")
    make_model(model / "checkpoint-500")
    assert start.facts() == expected


def test_without_the_plugin_a_file_that_is_newer_than_the_process_is_refused(model, monkeypatch):
    start = Start(model)
    monkeypatch.setattr(loading, "is_unwatched", lambda: True)
    with refuses("model", naming="model.safetensors"):
        start.facts()


def test_the_digest_runs_beside_the_load_and_never_again(model, monkeypatch):
    reads = counted_reads(monkeypatch)
    start = Start(model).load()
    await_digests()
    size = sum(tensor.nbytes for tensor in tensors().values())
    assert sum(reads) == size
    facts = start.facts()
    restart()
    assert (Start(model).load().facts(), sum(reads)) == (facts, size)


@pytest.mark.parametrize("change", [replace_the_weights, edit_the_config])
def test_a_second_repository_counts(model, tmp_path, change):
    """Ultravox loads its language model so."""
    second = {"model_or_path": str(make_model(tmp_path / "second"))}
    before = Start(model).load(second).facts()
    assert Start(model).load(second).facts() == before
    change(tmp_path / "second")
    assert Start(model).load(second).facts() != before


def test_a_push_to_a_second_repository_counts(model, tmp_path):
    facts = []
    for commit in (COMMIT_A, COMMIT_B):
        make_snapshot(tmp_path / "hub", commit)
        facts.append(Start(model).load({"model_or_path": "org/tiny"}).facts())
    assert facts[0] != facts[1]


@pytest.mark.parametrize("source", [{"allow_patterns_overrides": ["head.bin"]}, {"subfolder": "linked"}])
def test_a_file_that_only_the_models_class_names_counts(model, tmp_path, source):
    (model / "linked").symlink_to(make_model(tmp_path / "elsewhere"))
    file = model / ("linked/model.safetensors" if "subfolder" in source else "head.bin")
    facts = []
    for seed in range(2):
        save_tensors(file, seed)
        facts.append(Start(model).load(source | {"model_or_path": str(model)}).facts())
    assert facts[0] != facts[1]


def test_a_model_of_modelscope_has_the_facts_of_its_folder(tmp_path, monkeypatch):
    """The stand-in has the two functions of ModelScope's client that vLLM calls. The Hub has a model of the same name."""
    folder = make_model(tmp_path / "modelscope/org/tiny", weights=tensors(seed=1))
    make_snapshot(tmp_path / "hub", COMMIT_A)
    start, expected = Start(folder), Start(folder).facts()
    client = SimpleNamespace(
        snapshot_download=lambda **_: str(folder), get_model_cache_root=lambda: str(tmp_path / "modelscope")
    )
    for name in ("modelscope.hub.snapshot_download", "modelscope.utils.file_utils"):
        monkeypatch.setitem(sys.modules, name, client)
    monkeypatch.setitem(vars(envs), "VLLM_USE_MODELSCOPE", True)
    start.config.model_config.model = "org/tiny"
    assert start.load().facts() == expected
