"""Real RDMA verbs, on Soft-RoCE in an emulated guest: Mooncake's wheel for CUDA, a master, owners and ranks (in_guest.py)."""

import os
import subprocess
import sys

import pytest

from scripts.mooncake_release import search_paths
from scripts.selection import MOONCAKE
from tests.support.rdma_guest import ADDRESS, ROOT, run_in_guest

pytestmark = pytest.mark.starts_first

TIMEOUT_S = 2400
MODES = ("staged", "direct")
CASES = [
    "self-tests",
    *(f"{writes} to {reads}" for writes in MODES for reads in MODES),
    "staged from a simulated GPU without dma-buf",
    *(f"{mode} with a killed owner" for mode in MODES),
    "a warning about an owner that uses TCP",
]


@pytest.mark.deep
@pytest.mark.timeout(TIMEOUT_S + 900)
def test_transfers_over_soft_roce(tmp_path):
    variables = {name: str(folder) for name, folder in search_paths(MOONCAKE).items()}
    build = [sys.executable, "-m", "tests.support.cuda.build"]
    device = subprocess.check_output(build, cwd=ROOT, env=os.environ | variables, text=True, timeout=900).strip()
    variables |= {"LD_LIBRARY_PATH": f"{device}:{variables['LD_LIBRARY_PATH']}", "SIMULATED_NO_DMA_BUF": "1"}
    variables["LD_PRELOAD"] = f"{device}/libcudart.so.13"  # a converted PyTorch would find NVIDIA's runtime first
    variables["GUEST_ADDRESS"] = ADDRESS
    print(f"progress: tail -f {tmp_path / 'console'}", flush=True)

    run_in_guest([sys.executable, "-m", "tests.real.rdma.in_guest"], variables, tmp_path / "console", TIMEOUT_S)

    console = (tmp_path / "console").read_text(errors="replace")
    assert [case for case in CASES if f"passed: {case}" not in console] == [], console[-6000:]
