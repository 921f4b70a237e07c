"""scripts/gpu-check.sh on a CPU: its checks notice wrong code, a broken part costs no other figure, and the pack is complete."""

import contextlib
import importlib.metadata
import json
import os
import subprocess
import sys
import tarfile
import venv
import zipfile
from pathlib import Path
from typing import Any

import pytest
import torch

from kvledger.mooncake.host.installed import installed_distribution
from kvledger.mooncake.master_http import list_keys
from kvledger.worker.fence import Fence
from kvledger.worker.memory.gpudirect import Gpu
from scripts.gpu_check import copies, decode, fence, pack, ranks, run, transfers, unpack
from scripts.gpu_check.caches import ORDERS, Cache
from scripts.gpu_check.figures import figure
from tests.support.cuda_driver import Driver

pytestmark = pytest.mark.long

CPU = torch.device("cpu")
SCRIPT = unpack.ROOT / "scripts/gpu-check.sh"


def figures(output: str, name: str, *fields: str) -> list[tuple[Any, ...]]:
    lines = map(json.loads, output.splitlines())
    return [tuple(line.get(field) for field in fields) for line in lines if line["figure"] == name]


@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_blocks_are_wrong_without_the_fence_and_right_with_it(mode, capsys):
    fence.check(CPU, mode)
    seen = figures(capsys.readouterr().out, "fence", "fenced", "wrong_blocks", "status")
    assert seen == [(True, 0, "ok")] * 2 + [(False, 16, "ok")] * 2 + [(None, None, "needs a GPU")]


def test_a_fence_that_does_not_wait_fails_the_check(monkeypatch, capsys):
    monkeypatch.setattr(Fence, "wait", lambda *_: None)
    fence.check(CPU, "staged")
    assert figures(capsys.readouterr().out, "fence", "wrong_blocks", "status")[:2] == [(16, "failed")] * 2


def test_the_decode_loop_has_the_traffic_that_it_names(monkeypatch, capsys):
    monkeypatch.setitem(decode.STEPS, "cpu", 5)
    decode.measure(CPU, "staged", ["BLHNC"])
    output = capsys.readouterr().out
    speeds = figures(output, "decode", "beside", "store_gb_s", "load_gb_s")
    assert [beside for beside, stores, _ in speeds if stores] == ["stores", "both"]
    assert [beside for beside, _, loads in speeds if loads] == ["loads", "both"]
    assert figures(output, "round_trip", "wrong_blocks") == [(0,)]


def test_long_transfers_use_shared_memory_and_by_default_pack_and_encrypt(capsys):
    transfers.measure(CPU)
    output = capsys.readouterr().out
    packed = pytest.approx(0.7, abs=0.02)
    fields = ("setup", "status", "encrypted", "stored_share", "shared_memory_bytes_per_kv_byte")
    assert figures(output, "transfer_check", *fields) == [
        ("default", "ok", True, packed, packed),
        ("unencrypted", "ok", False, packed, packed),
        ("plain", "ok", False, 1, pytest.approx(1, abs=0.01)),
    ]
    assert figures(output, "transfer", "work") == [("save",), ("hit",), ("dma_to_host",), ("dma_to_device",)] * 3
    assert figures(output, "mooncake", "status") == [("ok",)]


def test_a_long_hit_into_the_wrong_blocks_fails_the_check(monkeypatch, capsys):
    monkeypatch.setattr(transfers, "SETUPS", ["default"])
    monkeypatch.setattr(transfers, "load_job", lambda blocks, stored: ranks.load_job(blocks[::-1], stored))
    transfers.measure(CPU)
    ((status, wrong, checked),) = figures(
        capsys.readouterr().out, "transfer_check", "status", "wrong_blocks", "checked_blocks"
    )
    assert (status, wrong) == ("failed", checked)


def test_a_transfer_is_reported_by_its_median_and_its_worst_round():
    found = transfers.summary([(1.0, 8.0), (4.0, 2.0), (2.0, 4.0)], size=2 * 10**9)
    assert found == {"gb_s": 1.0, "worst_gb_s": 0.5, "cpu_s_per_gb": 2.0, "worst_cpu_s_per_gb": 4.0}


def test_the_traffic_does_not_fill_the_store():
    with (
        ranks.running_store(CPU) as store,
        contextlib.closing(ranks.Rank(store, Cache(CPU, "BLHNC", 2), "staged")) as rank,
    ):
        ended = rank.run(ranks.store_job([0, 1]))
        before = set(list_keys(store.metrics_port))
        rank.remove_stored(ended)
        assert len(before - set(list_keys(store.metrics_port))) == 2


@pytest.mark.parametrize("heads", [1, 2])
def test_a_copy_into_the_wrong_blocks_fails_the_check(heads):
    case = copies.Case(CPU, "LBNHC", "fp8", heads, blocks=3)
    assert case.round_trip(case.layout.gather, case.layout.scatter)["status"] == "ok"
    results = case.round_trip(case.layout.gather, lambda ids, rows: case.layout.scatter(ids[::-1], rows))
    assert (results["status"], results["wrong_blocks"]) == ("failed", 2)


@pytest.mark.parametrize("order", ORDERS)
def test_the_batched_driver_copy_makes_the_same_objects_as_gather(tmp_path, order):
    case = copies.Case(CPU, order, "bf16", heads=1, blocks=3)
    assert copies.by_driver(case, Gpu(1, Driver(tmp_path).path), stream=1 << 40)["status"] == "ok"
    by_driver = case.rows.clone()
    case.layout.gather(case.ids, case.rows)
    assert torch.equal(by_driver, case.rows)


def test_an_exception_fails_only_its_figure(capsys):
    for divisor in (0, 2):
        with figure("x") as results:
            results["value"] = 1 / divisor
    assert figures(capsys.readouterr().out, "x", "status", "value") == [("failed", None), ("ok", 0.5)]


@pytest.mark.parametrize(("end", "code"), [("kill -KILL $$", -9), ("sleep 600", None)])
def test_a_part_that_dies_or_hangs_keeps_its_figures(capsys, end, code):
    report = run.Report("cpu")
    report.run("p", ["sh", "-c", f"""echo noise; echo '{{"figure": "x", "status": "ok"}}'; {end}"""], os.environ, 2.0)
    output = capsys.readouterr().out
    assert (figures(output, "x", "part"), figures(output, "part", "exit_code")) == ([("p",)], [(code,)])
    assert report.counts == {"ok": 1, "failed": 1}


def script(path: Path, *arguments: str | Path, python: str | Path = sys.executable) -> subprocess.CompletedProcess[str]:
    variables = {**os.environ, "PYTHON": str(python), "PYTHONPATH": ""}
    return subprocess.run(
        ["bash", path, *arguments], env=variables, capture_output=True, text=True, check=False, timeout=480
    )


def test_the_run_goes_on_after_a_part_has_failed(tmp_path):
    with zipfile.ZipFile(tmp_path / "broken.whl", "w") as wheel:
        wheel.writestr("torch.py", "raise SystemExit(5)")
    ended = script(SCRIPT, "--wheels", tmp_path)
    assert figures(ended.stdout, "part", "part", "exit_code") == [(part, 5) for part in run.PARTS]
    assert (ended.returncode, figures(ended.stdout, "summary", "status")) == (1, [("failed",)])


def test_a_pack_works_without_a_wheel_that_was_deleted(tmp_path):
    for name in ("kept", "foreign"):
        with zipfile.ZipFile(tmp_path / f"{name}.whl", "w") as wheel:
            wheel.writestr(f"{name}.py", "")
    (tmp_path / "libraries").mkdir()
    tarfile.open(tmp_path / unpack.NATIVE, "w").close()
    manifest = {"python": "{}.{}".format(*sys.version_info), "wheels": ["deleted.whl", "kept.whl"]}
    (tmp_path / unpack.MANIFEST).write_text(json.dumps(manifest))
    unpack.unpack(tmp_path, tmp_path)
    assert [path.name for path in (tmp_path / "site").iterdir()] == ["kept.py"]


def test_a_pack_for_another_python_is_refused(tmp_path):
    (tmp_path / "some.whl").touch()
    (tmp_path / unpack.MANIFEST).write_text('{"python": "3.9"}')
    with pytest.raises(SystemExit, match=r"3\.9"):
        unpack.unpack(tmp_path, tmp_path)


def bare_python(folder: Path, *packages: str) -> Path:
    """A new environment that has only torch and these packages."""
    venv.create(folder / "bare", symlinks=True)
    (site,) = folder.glob("bare/lib/python*/site-packages")
    for package in map(importlib.metadata.distribution, ("torch", "typing_extensions", "sympy", "mpmath", *packages)):
        for name in {file.parts[0] for file in package.files or ()} - {"..", "__pycache__"}:
            (site / name).symlink_to(str(package.locate_file(name)))
    return folder / "bare/bin/python"


def test_the_packs_packages_suffice_for_a_default_rank_and_for_importing_the_tests(tmp_path):
    """Unlike the next test, this one needs no download, and runs on each Python."""
    python = bare_python(tmp_path, *pack.PINNED, *pack.FOR_PYTEST, *pack.FOR_A_RANK, installed_distribution()[0])
    ended = script(SCRIPT, "--cpu", "--only=copies,tests", "--collect-only", python=python)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert figures(ended.stdout, "transfer_check", "stored_share")[0][0] < 1, "objects are not packed"


@pytest.mark.deep
@pytest.mark.skipif(sys.version_info >= (3, 14), reason="the pack's Mooncake has no wheel for this Python")
def test_the_pack_runs_where_only_torch_is_installed(tmp_path):
    version = "{}.{}".format(*sys.version_info)
    packed = script(SCRIPT, "--pack", tmp_path / "pack", version)
    assert packed.returncode == 0, packed.stderr
    ended = script(tmp_path / "pack/gpu-check.sh", "--cpu", "--only=fence,tests", python=bare_python(tmp_path))
    assert ended.returncode == 0, ended.stdout + ended.stderr
    loaded = {Path(path).parts[-2:] for (paths,) in figures(ended.stdout, "mooncake", "libraries") for path in paths}
    assert loaded == {("libraries", name) for name in ("libcurl.so.4", "libibverbs.so.1", "libnuma.so.1")}
