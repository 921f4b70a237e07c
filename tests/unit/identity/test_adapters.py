"""Adapters by content: names of blocks change with what lies behind an adapter's name and path."""

import contextlib
import os
import pickle
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from vllm.lora.request import LoRARequest

from kvledger.identity import weights
from kvledger.identity.adapters import Adapters
from kvledger.identity.names import BlockNames
from kvledger.vllm_glue.engine import Engine, Facts
from tests.support.plans import make_plan
from tests.unit.identity.engines import make_adapter, poke
from tests.unit.identity.follower import make_weights

HASHES = [bytes([i]) * 32 for i in range(8)]
PLAN = make_plan()


def names(adapters: Adapters, lora: LoRARequest | None) -> Sequence[bytes] | None:
    request = SimpleNamespace(resumable=False, block_hashes=HASHES, lora_request=lora)
    return BlockNames(PLAN, adapters).of(request)


def lora(folder: Path, name: str = "style", **fields: Any) -> LoRARequest:
    return LoRARequest(name, 1, str(folder), **fields)


def named_by_a_new_engine(folder: Path, **fields: Any) -> list[bytes]:
    found = names(Adapters(), lora(folder, **fields))
    assert found is not None
    return list(found)


@pytest.mark.parametrize("change", [{"scale": 1.5}, {"alpha": 32}], ids=["weights", "scaling"])
def test_same_name_and_path_other_adapter(change: dict[str, Any], tmp_path: Path) -> None:
    before = named_by_a_new_engine(make_adapter(tmp_path / "a"))
    assert not set(before) & set(named_by_a_new_engine(make_adapter(tmp_path / "a", **change)))
    assert not set(before) & set(HASHES)


def test_the_form_in_which_an_adapter_is_read_counts(tmp_path: Path) -> None:
    folder = make_adapter(tmp_path / "a")
    assert named_by_a_new_engine(folder) != named_by_a_new_engine(folder, is_3d_lora_weight=True)


def test_same_bytes_written_again_are_the_same_adapter(tmp_path: Path) -> None:
    """Other times and inodes, another base model's path in its configuration: as on another host."""
    before = named_by_a_new_engine(make_adapter(tmp_path / "a", base="/models/m"))
    os.rename(tmp_path / "a", tmp_path / "old")
    assert named_by_a_new_engine(make_adapter(tmp_path / "a", base="/mnt/m")) == before


def test_an_adapter_that_changes_under_a_running_engine_is_shared_no_more(tmp_path, caplog):
    adapters, folder = Adapters(), make_adapter(tmp_path / "a")
    assert names(adapters, lora(folder)) is not None
    assert names(adapters, lora(make_adapter(folder, scale=1.5))) is None
    assert names(adapters, lora(make_adapter(folder))) is None, "a block may have been computed with either adapter"
    assert len(caplog.records) == 1
    assert names(adapters, None) is HASHES, "without an adapter the names are the block hashes"


FIRST_SIGHTS = {"request": Adapters.salt, "add_lora": Adapters.added}


def overwrite(file: Path) -> None:
    """In place, with the same size and the old mtime."""
    times = file.stat()
    poke(file, times.st_size - 1, 1)
    os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))


@pytest.mark.parametrize("first", FIRST_SIGHTS)
@pytest.mark.parametrize(
    "change", [lambda file: file.chmod(0o640), os.utime, overwrite], ids=["chmod", "touch", "write"]
)
def test_only_a_change_of_content_costs_an_adapter_its_names(tmp_path, first, change):
    adapters, folder = Adapters(), make_adapter(tmp_path)
    before = named_by_a_new_engine(folder)
    FIRST_SIGHTS[first](adapters, lora(folder))
    change(folder / "adapter_model.safetensors")
    assert list(names(adapters, lora(folder)) or ()) == ([] if change is overwrite else before)


@pytest.mark.parametrize("first", FIRST_SIGHTS)
def test_an_adapter_that_is_overwritten_during_its_first_reading_is_not_shared(tmp_path, monkeypatch, first):
    adapters, folder, read = Adapters(), make_adapter(tmp_path), weights.in_parallel
    with monkeypatch.context() as patch:
        patch.setattr(
            weights, "in_parallel", lambda *given: overwrite(folder / "adapter_model.safetensors") or read(*given)
        )
        FIRST_SIGHTS[first](adapters, lora(folder))
    assert names(adapters, lora(folder)) is None


def test_an_adapter_whose_file_was_replaced_is_shared_no_more_although_it_has_the_old_bytes(tmp_path):
    """vLLM may have read a third file in between."""
    adapters, folder = Adapters(), make_adapter(tmp_path / "a")
    assert names(adapters, lora(folder)) is not None
    (make_adapter(tmp_path / "b") / "adapter_model.safetensors").replace(folder / "adapter_model.safetensors")
    assert names(adapters, lora(folder)) is None


class TwoHosts:
    """Stands for vLLM's engine core and its executor. Each rank has its own working directory, as if on its own host."""

    def __init__(self, homes: list[Path]) -> None:
        self.model_executor, self._homes = self, homes

    def collective_rpc(self, question: Any, _timeout_s: float, arguments: tuple[Any, ...]) -> list[Any]:
        answers = []
        for home in self._homes:
            with contextlib.chdir(home):
                answers.append(question(None, *pickle.loads(pickle.dumps(arguments))))
        return answers


@pytest.mark.parametrize("first", FIRST_SIGHTS)
@pytest.mark.parametrize("scale", [1.0, 1.5, None], ids=["same", "other", "missing"])
def test_an_adapter_is_shared_only_if_all_hosts_have_the_same_files(tmp_path, monkeypatch, first, scale):
    homes, path = [tmp_path / "alpha", tmp_path / "beta"], Path("adapter")
    make_adapter(homes[0] / path)
    make_adapter(homes[1] / (path if scale else "elsewhere"), scale=scale or 1.0)
    monkeypatch.chdir(homes[0])
    core = TwoHosts(homes)
    adapters = make_weights(Engine(Facts(ranks=2, spans_hosts=True), core), read_weights=False).adapters
    FIRST_SIGHTS[first](adapters, lora(path))
    make_adapter(homes[1] / path)  # too late, because the rank has loaded what it had
    assert (names(adapters, lora(path)) is not None) == (scale == 1.0)


def test_a_path_that_is_read_in_two_forms_is_shared_no_more(tmp_path):
    adapters, folder = Adapters(), make_adapter(tmp_path)
    assert names(adapters, lora(folder)) is not None
    assert names(adapters, lora(folder, is_3d_lora_weight=True)) is None


@pytest.mark.parametrize(
    ("config", "path"), [("{", None), ("[]", None), ("{}", "org/adapter"), ("{}", "~no-such-user/adapter")]
)
def test_an_adapter_that_cannot_be_read_is_not_shared_and_ends_no_request(config, path, tmp_path, caplog):
    (make_adapter(tmp_path) / "adapter_config.json").write_text(config)
    adapters, request = Adapters(), lora(Path(path or tmp_path))
    assert [names(adapters, request) for _ in range(2)] == [None, None]
    assert len(caplog.records) == 1


def test_the_salt_is_that_of_earlier_releases(tmp_path):
    assert (Adapters().salt(lora(make_adapter(tmp_path))) or b"").hex().startswith("d2b869f8c17e219f")
