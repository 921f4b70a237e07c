"""Which versions and which edits of vLLM and Transformers count."""

import base64
import hashlib
import importlib.metadata
import os
import sys

import pytest

from kvledger.identity import versions
from tests.unit.identity.engines import engine_facts, make_model


def releases(tmp_path, monkeypatch, installed, **engine):
    real = importlib.metadata.version
    with monkeypatch.context() as patch:
        change = lambda *_: patch.setattr(importlib.metadata, "version", lambda name: installed.get(name) or real(name))  # noqa: E731
        return engine_facts(make_model(tmp_path / "m"), change=change, **engine)["releases"]


@pytest.mark.parametrize(
    ("version", "fact"),
    [
        ("0.36.0", "0.36"),
        ("0.40.0+cpu", "0.40"),
        ("0.36.0+cu129", "0.36"),
        ("0.36.0+rocm700", "0.36"),
        ("0.36.1", "0.36.1"),
        ("0.36.10+cu129", "0.36.10"),
        ("0.36.1.0", "0.36.1.0"),
        ("0.36.0.post1", "0.36.0.post1"),
        ("0.36.0rc1", "0.36.0rc1"),
        ("0.36.0+company.3", "0.36.0+company.3"),
        ("0.36.1rc1.dev900+g0123abcde", "0.36.1rc1.dev900+g0123abcde"),
    ],
)
def test_only_the_builds_of_a_release_share_its_name(tmp_path, monkeypatch, version, fact):
    assert releases(tmp_path, monkeypatch, {"vllm": version})["vllm"] == fact


@pytest.mark.parametrize(("model_impl", "fact"), [("vllm", "5.19"), ("transformers", "5.19.1")])
def test_a_patch_of_transformers_counts_where_its_code_runs_the_model(tmp_path, monkeypatch, model_impl, fact):
    if model_impl == "vllm":
        monkeypatch.setattr("vllm.config.ModelConfig.using_transformers_backend", lambda _: False)
    found = releases(tmp_path, monkeypatch, {"transformers": "5.19.1"}, model_impl=model_impl.replace("vllm", "auto"))
    assert found["transformers"] == fact


FILES = {"engine/__init__.py": '__version__ = "1.0"', "engine/models/llama.py": "SCALE = 1", "engine/server.py": ""}


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """A package as pip installs it."""
    lines = ["engine-1.0.dist-info/RECORD,,"]
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        os.utime(tmp_path / name, (1, 1))
        digest = base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
        lines.append(f"{name},sha256={digest},{len(text)}")
    (info := tmp_path / "engine-1.0.dist-info").mkdir()
    (info / "METADATA").write_text("Name: engine\nVersion: 1.0\n")
    (info / "RECORD").write_text("\n".join(lines))
    os.utime(info / "RECORD", (2, 2))
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    del sys.modules["engine"]


def edits():
    return versions._edits.__wrapped__("engine", ("engine/models/",))


def test_a_fix_that_is_copied_into_the_installed_package_counts(installed):
    found = [edits()]
    for text in ("SCALE = 2", "SCALE = 3", "SCALE = 1"):
        (installed / "engine/models/llama.py").write_text(text)
        (installed / "engine/server.py").write_text(text)
        found.append(edits())
    assert (found[0], found[3], len(set(found))) == ("", "", 3)


def test_an_editable_checkout_counts_by_its_files(installed):
    (installed / "engine-1.0.dist-info/RECORD").write_text("engine-1.0.dist-info/RECORD,,\n__editable__.engine.pth,,")
    before = edits()
    (installed / "engine/models/llama.py").write_text("SCALE = 2")
    assert "" != before != edits()


def test_an_upgrade_during_the_start_does_not_give_the_old_code_the_new_name(installed):
    assert edits() == ""
    (installed / "engine-1.0.dist-info/METADATA").write_text("Name: engine\nVersion: 1.1\n")
    assert edits() != ""
