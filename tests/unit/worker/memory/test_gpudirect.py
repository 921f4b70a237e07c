"""Which devices get a flush and which are refused, against a stand-in for the CUDA driver."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from kvledger.worker.memory import gpudirect
from kvledger.worker.memory.gpudirect import Abilities, DriverError, Gpu, choose_flush, no_flush
from tests.support.cuda_driver import HEADERS, Driver
from tests.support.limits import HANG_S
from tests.unit.refusals import refuses

DEVICE = torch.device("cuda", 1)


@pytest.mark.skipif(not HEADERS, reason="no cuda.h; `./dev test --mooncake 0.3.14` installs it")
def test_the_constants_are_those_of_nvidias_header():
    checks = [f'_Static_assert({k} == {v}, "{k}");' for k, v in vars(gpudirect).items() if k.startswith("CU_")]
    assert checks
    command = ["gcc", "-fsyntax-only", "-include", str(HEADERS[0]), "-xc", "-"]
    subprocess.run(command, input="\n".join(checks), text=True, check=True, timeout=HANG_S)


def test_each_device_reports_its_own_abilities(tmp_path):
    driver = Driver(tmp_path, dma_buf=1, flush_options=3, ordering=200)
    assert Gpu(1, driver.path).abilities() == Abilities(rdma=False, dma_buf=True, can_flush=True, write_ordering=200)
    driver["rdma"].value = 1
    assert [Gpu(index, driver.path).abilities().rdma for index in (0, 1)] == [False, True]


@pytest.mark.parametrize(("ordering", "options"), [(100, 0), (200, 1)])
def test_ordered_writes_need_no_flush(tmp_path, ordering, options):
    assert choose_flush(DEVICE, "rdma", Driver(tmp_path, ordering=ordering, flush_options=options).path) is no_flush


def test_unordered_writes_are_flushed_from_a_thread_without_a_context(tmp_path):
    driver = Driver(tmp_path, flush_options=1)
    flush = choose_flush(DEVICE, "rdma", driver.path)
    driver["flushes"].value = 0
    with ThreadPoolExecutor() as pool:
        pool.submit(flush).result(HANG_S)
    assert driver["flushes"].value == 1
    driver["flush_error"].value = 4
    with pytest.raises(DriverError) as caught:
        flush()
    assert (caught.value.function, caught.value.code) == ("cuFlushGPUDirectRDMAWrites", 4)


@pytest.mark.parametrize(
    "variables",
    [{}, {"flush_options": 2}, {"flush_options": 1, "flush_error": 801}, {"ordering": 100, "attribute_error": 1}],
    ids=["no flush", "only streams flush", "broken flush", "no answer"],
)
def test_direct_transfers_are_refused_if_writes_may_stay_invisible(tmp_path, variables):
    with refuses("transfer_mode", "direct", naming="staged"):
        choose_flush(DEVICE, "rdma", Driver(tmp_path, **variables).path)


@pytest.mark.parametrize("driver", ["libmissing.so", "libm.so.6"])
def test_only_gpudirect_needs_a_driver(driver):
    assert choose_flush(torch.device("cpu"), "rdma", driver) is no_flush
    assert choose_flush(DEVICE, "tcp", driver) is not no_flush  # tests/real/gpu checks what it waits for
    with refuses("transfer_mode", "direct", naming="staged"):
        choose_flush(DEVICE, "rdma", driver)
