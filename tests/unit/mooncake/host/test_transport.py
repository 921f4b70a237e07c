"""Which hosts can use RDMA. A folder stands in for sys, dev and proc."""

import resource
import shutil
from pathlib import Path

import pytest

from kvledger.cli import doctor
from kvledger.mooncake.host import transport
from kvledger.mooncake.host.transport import check_transport, devices_with_provider
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from tests.support.cuda_driver import Driver
from tests.unit.refusals import refuses

CUDA_WHEEL = "mooncake-transfer-engine-cuda13"
DEVICES = ["nic_0", "nic_1"]


def write(path: Path, text: str = "") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{text}\n")


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch) -> Path:
    """A host with two working devices."""
    for number, name in enumerate(DEVICES):
        write(tmp_path / f"sys/class/infiniband/{name}/ports/1/state", "4: ACTIVE")
        write(tmp_path / f"sys/class/infiniband_verbs/uverbs{number}/ibdev", name)
        write(tmp_path / f"dev/infiniband/uverbs{number}")
    monkeypatch.setattr(transport, "ROOT", tmp_path)
    monkeypatch.setattr(transport, "devices_with_provider", lambda: DEVICES)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    return tmp_path


def settings(**extra: object) -> Settings:
    store = {"master_server_address": "127.0.0.1:1", "mode": "standalone-store", "protocol": "rdma"}
    return load_settings(store | extra, {})


def check(given: Settings, environ: dict[str, str]) -> None:
    check_transport(given, given.device_name, environ)


@pytest.mark.parametrize("protocol", ["rdma", "efa", "barex"])
@pytest.mark.parametrize("hidden", ["sys", "dev"])
def test_a_host_or_container_without_devices_is_refused(root, protocol, hidden):
    check(settings(protocol=protocol), {})
    shutil.rmtree(root / hidden)
    with refuses("protocol", protocol, naming="/dev/infiniband"):
        check(settings(protocol=protocol), {})


@pytest.mark.parametrize("value", ["1", "0", ""])
def test_forced_tcp_is_refused_with_any_other_protocol(value):
    check(settings(protocol="tcp"), {"MC_FORCE_TCP": value})
    for protocol in ("rdma", "ascend"):
        with refuses("MC_FORCE_TCP", value):
            check(settings(protocol=protocol), {"MC_FORCE_TCP": value})


@pytest.mark.parametrize(
    "damage",
    [
        lambda root: write(root / "sys/class/infiniband/nic_1/ports/1/state", "1: DOWN"),
        lambda root: (root / "dev/infiniband/uverbs1").unlink(),
    ],
    ids=["port is down", "not in the container"],
)
def test_one_of_the_chosen_devices_must_work(root, damage, caplog):
    damage(root)
    check(settings(), {})
    assert not caplog.records
    check(settings(device_name="nic_0, nic_1"), {})
    assert "nic_1" in caplog.text
    with refuses("protocol", "rdma", naming="nic_1"):
        check(settings(device_name="nic_1"), {})


@pytest.mark.parametrize("variable", ["MC_TE_FILTERS", "MC_MS_FILTERS"])
def test_a_filter_must_leave_a_device(variable):
    check(settings(), {variable: "other, nic_1"})
    with refuses("protocol", "rdma", naming=variable):
        check(settings(), {variable: "other"})


def test_devices_that_the_real_libibverbs_does_not_know_are_refused(monkeypatch):
    monkeypatch.setattr(transport, "devices_with_provider", devices_with_provider)
    with refuses("protocol", "rdma", naming="ibverbs-providers"):
        check(settings(), {})


def test_a_low_limit_of_locked_memory_is_refused_unless_the_process_is_exempt(root, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (8 << 20,) * 2)
    write(root / "proc/self/status", "CapEff:\t00000000a80425fb")
    with refuses("protocol", "rdma", naming="ulimit -l"):
        check(settings(), {})
    write(root / "proc/self/status", "CapEff:\t00000000a80465fb")
    check(settings(), {})


def test_a_protocol_that_mooncake_may_replace_is_accepted_with_a_warning(root, caplog):
    shutil.rmtree(root / "sys")
    check(settings(protocol="nvlink"), {"MC_MS_AUTO_DISC": "1"})
    assert [record.levelname for record in caplog.records] == ["WARNING"]


@pytest.mark.parametrize(
    ("field", "value"), [("device_name", "nic_0,nic_2"), ("device_name_per_gpu", ["nic_0", "nic_0,nic_2"])]
)
def test_the_doctor_names_a_missing_device_with_its_setting(field, value):
    (finding,) = doctor.host(settings(**{field: value}), {})
    assert not finding.well
    assert f"{field} = " in finding.text
    assert "['nic_2']" in finding.text


def test_the_doctor_names_the_switch_for_gpu_memory_where_peermem_is_missing(root, monkeypatch):
    monkeypatch.setattr(transport, "installed_distribution", lambda: (CUDA_WHEEL, "0.3.13.post1"))

    def is_named(mode: str, **environ: str) -> bool:
        return any("WITH_NVIDIA_PEERMEM=0" in f.text for f in doctor.host(settings(transfer_mode=mode), environ))

    write(root / "sys/module/nvidia/version")
    assert is_named("direct")
    assert not is_named("staged")
    assert not is_named("direct", WITH_NVIDIA_PEERMEM="0")
    write(root / "sys/module/nvidia_peermem/version")
    assert not is_named("direct")


@pytest.fixture
def gpus(root, monkeypatch) -> Driver:
    """Two GPUs without nvidia-peermem, and Mooncake 0.3.14 for CUDA. A GPU has dma-buf only if a test says so."""
    write(root / "sys/module/nvidia/version")
    driver = Driver(root)
    monkeypatch.setattr(transport, "DRIVER", driver.path)
    monkeypatch.setattr(transport, "installed_distribution", lambda: (CUDA_WHEEL, "0.3.14"))
    return driver


def prepared(environ: dict[str, str], **extra: object) -> dict[str, str]:
    transport.prepare_transport(Storage.at_master(settings(**extra)).client(), environ)
    return environ


def test_mooncake_is_told_not_to_ask_for_dma_buf_only_where_no_gpu_memory_can_be_registered(root, gpus):
    assert prepared({}) == {"WITH_NVIDIA_PEERMEM": "1"}
    assert prepared({}, protocol="tcp") == {}
    with refuses("WITH_NVIDIA_PEERMEM", "0", naming="dma-buf"):
        prepared({"WITH_NVIDIA_PEERMEM": "0"})
    gpus["dma_buf"].value = 1  # of device 1
    assert prepared({}) == {"WITH_NVIDIA_PEERMEM": "1"}
    gpus["dma_buf_of_0"].value = 1
    assert prepared({}) == {}
    assert prepared({"WITH_NVIDIA_PEERMEM": "0"}) == {"WITH_NVIDIA_PEERMEM": "0"}


def test_a_host_without_a_driver_is_left_alone(gpus, monkeypatch):
    monkeypatch.setattr(transport, "DRIVER", "libmissing.so")
    assert prepared({}) == {}


def test_a_newer_mooncake_needs_peermem_only_without_dma_buf(gpus):
    assert transport.lacks_peermem(settings(transfer_mode="direct"), {})
    gpus["dma_buf"].value = gpus["dma_buf_of_0"].value = 1
    assert not transport.lacks_peermem(settings(transfer_mode="direct"), {})
