"""What the installed Mooncake is asked before anything is set up, and what is said where it will not do."""

import _ctypes
import os
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import PackageNotFoundError
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvledger.errors import ConfigError, StoreError
from kvledger.mooncake.host import installed
from kvledger.mooncake.host.installed import check_direct, check_protocol, import_store, installed_distribution
from tests.unit.refusals import refuses

WHEELS = ["", "-cuda13", "-non-cuda", "-efa", "-efa-cuda13", "-efa-non-cuda", "-rocm", "-musa", "-npu"]


def wheel(suffix: str) -> tuple[str, str]:
    return f"mooncake-transfer-engine{suffix}", "0.3.14"


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        ("libibverbs.so.1: cannot open shared object file", "libibverbs1 "),
        ("libmlx5.so.1: cannot open shared object file", "ibverbs-providers "),
        ("libnuma.so.1: cannot open shared object file", "libnuma1 "),
        ("libcurl.so.4: cannot open shared object file", "libcurl4 "),
        ("No module named 'mooncake'", "install mooncake-transfer-engine"),
        ("libcuda.so.1: cannot open shared object file", "NVIDIA driver"),
        ("libcudart.so.12: cannot open shared object file", "mooncake-transfer-engine-cuda13 >="),
        ("libcudart.so.13: cannot open shared object file", ": mooncake-transfer-engine >="),
    ],
)
def test_a_mooncake_that_does_not_load_names_what_to_install(error: str, remedy: str) -> None:
    def load(_: str) -> Any:
        raise ImportError(error)

    with pytest.raises(StoreError, match=error) as caught:
        import_store(load)
    assert remedy in caught.value.remedy


@pytest.mark.parametrize("minor", [14, 15])
@pytest.mark.parametrize("error", ["No module named 'mooncake'", "libcuda.so.1: no file", "libcudart.so.12: no file"])
def test_a_remedy_names_the_python_that_the_wheel_without_cuda_needs(monkeypatch, error: str, minor: int) -> None:
    def load(_: str) -> Any:
        raise ImportError(error)

    monkeypatch.setattr(installed, "sys", SimpleNamespace(version_info=(3, minor, 0)))
    with pytest.raises(StoreError, match="non-cuda") as caught:
        import_store(load)
    assert ("non-cuda in an environment with Python 3.14" in caught.value.remedy) == (minor == 15)


@pytest.mark.parametrize(("protocol", "has_wheel"), [("efa", False), ("musa", False), ("ascend", True), ("hip", True)])
def test_the_remedy_for_a_protocol_exists_on_python_3_14(monkeypatch, protocol: str, has_wheel: bool) -> None:
    monkeypatch.setattr(installed, "sys", SimpleNamespace(version_info=(3, 14, 0)))
    with pytest.raises(ConfigError) as caught:
        check_protocol(protocol, wheel("-cuda13"))
    assert ("Python 3.13" in str(caught.value)) != has_wheel


def test_a_cuda_runtime_that_pip_has_installed_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """PyTorch's wheels bring it as a package, and no loader looks there."""
    runtime = tmp_path / "nvidia" / "cu13" / "lib" / "libcudart.so.13"
    runtime.parent.mkdir(parents=True)
    shutil.copy(_ctypes.__file__, runtime)  # any library will do
    monkeypatch.syspath_prepend(tmp_path)

    def load(_: str) -> Any:
        if str(runtime) not in Path("/proc/self/maps").read_text(encoding="utf-8"):
            raise ImportError("libcudart.so.13: cannot open shared object file: No such file or directory")
        return SimpleNamespace(MooncakeDistributedStore=SimpleNamespace(**dict.fromkeys(installed._NEEDED_METHODS)))

    import_store(load)


def test_another_implementation_of_the_store_is_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MOONCAKE_STORE_BACKEND", "rs")
    with refuses("MOONCAKE_STORE_BACKEND", "rs"):
        import_store()


@pytest.mark.parametrize("suffix", [*WHEELS, "-unheard-of"])
def test_every_wheel_of_mooncake_is_known_by_its_name(suffix: str) -> None:
    def version(name: str) -> str:
        if name != wheel(suffix)[0]:
            raise PackageNotFoundError(name)
        return "0.3.14"

    assert installed_distribution(version) == (wheel(suffix) if suffix in WHEELS else None)
    assert installed_distribution() is not None  # the real one


def test_the_extras_install_one_wheel_per_cuda() -> None:
    extras = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    wheels = {
        name: [line.partition(">=")[0].partition("==")[0] for line in lines if line.startswith("mooncake")]
        for name, lines in extras.items()
    }
    assert wheels["cuda12"] == ["mooncake-transfer-engine"]
    assert wheels["cuda13"] == ["mooncake-transfer-engine-cuda13"]
    assert wheels["cpu"] == ["mooncake-transfer-engine-non-cuda"]
    assert extras["cuda"] == ["kvledger[cuda13]"]  # what the images of vLLM 0.32 have


def test_direct_transfers_of_device_memory_need_a_wheel_that_can_address_it() -> None:
    for unable in (wheel("-non-cuda"), wheel("-efa-non-cuda")):
        with refuses("transfer_mode", "direct", naming="mooncake-transfer-engine-cuda13"):
            check_direct("cuda", unable)
        check_direct("cpu", unable)
    for able_or_unknown in (wheel("-cuda13"), wheel("-efa"), wheel(""), None):
        check_direct("cuda", able_or_unknown)


def test_a_protocol_with_wheels_of_its_own_is_refused_elsewhere() -> None:
    with refuses("protocol", "efa", naming="mooncake-transfer-engine-efa-cuda13"):
        check_protocol("efa", wheel("-non-cuda"))
    check_protocol("efa", wheel("-efa-cuda13"))
    check_protocol("ascend", wheel("-npu"))
    check_protocol("efa", wheel(""))  # may be built from source
    check_protocol("nvlink", wheel("-non-cuda"))  # Mooncake itself will say
    check_protocol("efa", None)


def test_an_old_mooncake_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installed, "installed_version", lambda: "0.3.12")
    with pytest.raises(StoreError, match=r"0\.3\.12"):
        import_store()


def test_missing_methods_are_named() -> None:
    class Old:
        setup = close = None

    with pytest.raises(StoreError, match="register_buffer"):
        import_store(lambda _: SimpleNamespace(MooncakeDistributedStore=Old))


@pytest.mark.parametrize("store", ["store.py", "store/__init__.py"])  # up to 0.3.13, and from 0.3.14 on
def test_the_master_is_found_and_made_executable(store: str, tmp_path: Path) -> None:
    module = tmp_path / "mooncake" / store
    module.parent.mkdir(parents=True, exist_ok=True)
    methods = "".join(f"    {name} = None\n" for name in installed._NEEDED_METHODS)
    module.write_text(f"class MooncakeDistributedStore:\n{methods}", encoding="utf-8")
    (tmp_path / "mooncake" / "__init__.py").touch()
    master = tmp_path / "mooncake" / "mooncake_master"
    master.touch(0o644)
    find = "from kvledger.mooncake.host.installed import master_binary; print(master_binary())"
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    found = subprocess.run([sys.executable, "-c", find], env=environment, capture_output=True, text=True, check=True)
    assert found.stdout.strip() == str(master)
    assert os.access(master, os.X_OK)
