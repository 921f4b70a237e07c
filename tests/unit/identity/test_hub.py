"""A commit stands for the files in the Hub's cache exactly while they are what the Hub has sent."""

import json
import os
import shutil
import time

import pytest

from kvledger.identity import hub
from tests.unit.identity.engines import (
    COMMIT_A,
    COMMIT_B,
    counted_reads,
    engine_facts,
    make_model,
    make_snapshot,
    poke,
    restart,
    save_tensors,
    tensors,
)
from tests.unit.identity.test_pairs import YARN, online

CONFIG, WEIGHTS = "config.json", "model.safetensors"


@pytest.fixture
def snapshot(tmp_path):
    model = make_model(tmp_path / "upstream")
    for name in ("modeling_tiny.py", "quantize_config.json", "tokenizer_config.json"):
        (model / name).write_text(f'{{"name": "{name}"}}')
    (model / "model.safetensors.index.json").write_text(json.dumps({"weight_map": dict.fromkeys(tensors(), WEIGHTS)}))
    return make_snapshot(tmp_path / "hub", COMMIT_A, model=model)


def of_files(*, is_online=False, **engine):
    facts = engine_facts("org/tiny", change=online() if is_online else None, trust_remote_code=True, **engine)
    return facts["weights"], facts["config"]


UNTOUCHED = {"version": "", "commit": COMMIT_A, "file": ""}, {"file": COMMIT_A}


def with_yarn(snapshot):
    return json.dumps(json.loads((snapshot / CONFIG).read_text()) | {"rope_parameters": YARN})


def edit_the_config_through_its_link(snapshot):
    (snapshot / CONFIG).write_text(with_yarn(snapshot))


def replace_the_config(snapshot):
    (snapshot / "new").write_text(with_yarn(snapshot))
    (snapshot / "new").replace(snapshot / CONFIG)


def edit_the_code(snapshot):
    (snapshot / "modeling_tiny.py").write_text("SCALE = 2")


def edit_the_quantization(snapshot):
    (snapshot / "quantize_config.json").write_text("{}")


def edit_the_index(snapshot):
    (snapshot / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"w": WEIGHTS}}))


def edit_the_weights_through_their_link(snapshot):
    """Some file systems give all writes within a few milliseconds the same time."""
    link = (snapshot / WEIGHTS).lstat()
    while (snapshot / WEIGHTS).stat().st_ctime_ns <= link.st_mtime_ns:
        poke(snapshot / WEIGHTS, 100_000, 1)


def overwrite_the_weights_with_an_older_time(snapshot):
    edit_the_weights_through_their_link(snapshot)
    os.utime(snapshot / WEIGHTS, (0, 0))


def link_other_weights(snapshot):
    save_tensors(snapshot.parents[3] / "tuned.safetensors", 1)
    (snapshot / WEIGHTS).unlink()
    (snapshot / WEIGHTS).symlink_to(snapshot.parents[3] / "tuned.safetensors")


def edit_the_weights_and_link_them_again(snapshot):
    """As when a later commit has changed only the model card."""
    edit_the_weights_through_their_link(snapshot)
    shutil.copytree(snapshot, snapshot.with_name("later"), symlinks=True, copy_function=shutil.copy)
    later = snapshot.with_name("later") / WEIGHTS
    target = later.readlink()
    later.unlink()
    later.symlink_to(target)
    snapshot.rename(snapshot.with_name(COMMIT_B))
    snapshot.with_name("later").rename(snapshot)


def list_the_commit(snapshot):
    """As the Hub's client does when it downloads a whole snapshot."""
    (snapshot.parents[1] / "trees").mkdir()
    files = {file.name: {"blob_id": file.readlink().name} for file in snapshot.iterdir()}
    files[WEIGHTS] = {"blob_id": "0" * 40, "lfs_sha256": files[WEIGHTS]["blob_id"]}
    (snapshot.parents[1] / "trees" / f"{snapshot.name}.json").write_text(json.dumps({"files": files}))


def take_a_file_of_another_commit(name):
    def take(snapshot):
        list_the_commit(snapshot)
        other = make_model(snapshot.parents[3] / "other", weights=tensors(seed=1), config={"rms_norm_eps": 1e-3})
        target = (make_snapshot(snapshot.parents[2], COMMIT_B, model=other) / name).readlink()
        (snapshot.parents[1] / "refs/main").write_text(COMMIT_A)
        (snapshot / name).unlink()
        (snapshot / name).symlink_to(target)

    return take


@pytest.mark.parametrize("is_online", [False, True])
@pytest.mark.parametrize(
    "edit",
    [
        edit_the_config_through_its_link,
        replace_the_config,
        edit_the_code,
        edit_the_quantization,
        edit_the_index,
        edit_the_weights_through_their_link,
        overwrite_the_weights_with_an_older_time,
        link_other_weights,
        edit_the_weights_and_link_them_again,
        pytest.param(take_a_file_of_another_commit(CONFIG), id="config of another commit"),
        pytest.param(take_a_file_of_another_commit(WEIGHTS), id="weights of another commit"),
    ],
)
def test_an_edited_file_counts_by_its_content(snapshot, edit, is_online):
    assert of_files(is_online=is_online) == UNTOUCHED
    edit(snapshot)
    assert of_files(is_online=is_online) != UNTOUCHED


def test_an_edit_is_still_noticed_in_a_copy_of_the_cache(snapshot, tmp_path, monkeypatch):
    """A copy links its blobs long after it has written them."""
    edit_the_weights_through_their_link(snapshot)
    link = snapshot / WEIGHTS
    later = link.stat().st_ctime_ns + 2 * hub.LINK_DELAY_NS
    os.utime(link, ns=(later, later), follow_symlinks=False)
    assert of_files() != UNTOUCHED


def test_an_edit_is_still_noticed_in_a_quick_copy_of_the_cache(snapshot):
    """As `cp -r` leaves a small model: each link follows its blob at once, just as in a download."""
    edit_the_weights_through_their_link(snapshot)
    home = snapshot.parent.parent
    original = home.rename(home.with_name("original"))
    for folder in ("blobs", "snapshots", "refs"):
        shutil.copytree(original / folder, home / folder, symlinks=True, copy_function=shutil.copyfile)
    os.utime(snapshot / WEIGHTS, follow_symlinks=False)
    assert of_files() != UNTOUCHED


@pytest.mark.parametrize("name", [CONFIG, WEIGHTS])
def test_with_a_download_dir_each_file_counts_where_vllm_reads_it(snapshot, tmp_path, name):
    """Transformers takes config.json from the usual cache all the same."""
    second = make_snapshot(tmp_path / "downloads", COMMIT_A, model=tmp_path / "upstream")
    engine = {"is_online": True, "download_dir": str(tmp_path / "downloads")}
    assert of_files(**engine) == UNTOUCHED
    edit_the_config_through_its_link(snapshot) if name == CONFIG else edit_the_weights_through_their_link(second)
    assert of_files(**engine) != UNTOUCHED


@pytest.mark.parametrize("is_listed", [False, True])
def test_the_weights_of_a_long_download_are_not_read(tmp_path, monkeypatch, is_listed):
    model = make_model(tmp_path / "upstream")
    snapshot = make_snapshot(tmp_path / "hub", COMMIT_A, model=model)
    # No call can set a file's ctime, so the time between the two shards has to pass.
    time.sleep(1.1 * hub.LINK_DELAY_NS / 1e9)
    (model / WEIGHTS).unlink()
    (model / CONFIG).unlink()
    save_tensors(model / "second.safetensors", seed=1)
    make_snapshot(tmp_path / "hub", COMMIT_A, model=model)
    if is_listed:
        list_the_commit(snapshot)
    reads = counted_reads(monkeypatch)
    assert (of_files(), reads) == (UNTOUCHED, [])


@pytest.mark.parametrize("is_touched", [False, True])
def test_any_other_download_keeps_its_keys_and_is_read_once(snapshot, monkeypatch, is_touched):
    (snapshot / "tokenizer_config.json").write_text('{"chat_template": "new"}')
    if is_touched:
        os.utime(snapshot / WEIGHTS, (2**32, 2**32))
    reads = counted_reads(monkeypatch)
    for _ in range(2):
        restart()
        assert (of_files(), reads) == (UNTOUCHED, [(snapshot / WEIGHTS).stat().st_size])
