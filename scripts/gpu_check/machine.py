"""What the machine and the device report about themselves."""

import contextlib
import dataclasses
import importlib.metadata
import os
import platform
import re
import subprocess
import timeit
from pathlib import Path

import torch

from kvledger import __version__
from kvledger.mooncake.host.memory import memory_available
from kvledger.worker.memory.gpudirect import Gpu
from scripts.gpu_check.figures import emit, figure

FLUSHES = 100
PACKAGES = ("cryptography", "llvmlite", "numpy")


def describe(device: torch.device) -> None:
    with figure("machine", python=platform.python_version(), torch=torch.__version__, cuda=torch.version.cuda) as facts:
        facts.update(glibc=platform.libc_ver()[1], kvledger=__version__)
        for package in PACKAGES:
            with contextlib.suppress(importlib.metadata.PackageNotFoundError):  # the parts that need it say so
                facts[package] = importlib.metadata.version(package)
        facts.update(processor(), cores=len(os.sched_getaffinity(0)), available_gib=memory_available() >> 30)
        if device.type == "cuda":
            facts.update(gpu=torch.cuda.get_device_name(device), index=device.index, driver=ask_smi("driver_version"))
            facts.update(pcie_generation=ask_smi("pcie.link.gen.max"), pcie_lanes=ask_smi("pcie.link.width.max"))
    if device.type != "cuda":
        emit("write_ordering", "needs a GPU")
        return
    with figure("write_ordering", peermem=os.path.exists("/sys/module/nvidia_peermem")) as facts:
        gpu = Gpu(device.index)
        abilities = gpu.abilities()
        facts.update(dataclasses.asdict(abilities), ordered=abilities.ordered)
        if abilities.can_flush:
            facts["flush_us"] = timeit.timeit(gpu.flush, number=FLUSHES) / FLUSHES * 1e6


def processor() -> dict[str, str]:
    """A virtual machine may hide the processor's name, so this has its numbers, too."""
    fields = dict(re.findall(r"^(.+?)\s*: (.*)$", Path("/proc/cpuinfo").read_text("utf-8"), re.MULTILINE))
    names = {"cpu": "model name", "cpu_family": "cpu family", "cpu_model": "model", "cpu_mhz": "cpu MHz"}
    return {name: fields[field] for name, field in names.items() if field in fields}


def memory(device: torch.device, when: str, **facts: str) -> None:
    if device.type != "cuda":
        emit("memory", "needs a GPU", when=when, **facts)
        return
    with figure("memory", when=when, **facts) as results:
        results["free_mib"] = torch.cuda.mem_get_info(device)[0] >> 20
        results["torch_reserved_mib"] = torch.cuda.memory_reserved(device) >> 20
        results["used_mib_by_gpu"] = ask_smi("memory.used")  # torch would create a context on each GPU that it asks


def ask_smi(field: str) -> list[str] | None:
    """The field for each GPU, or None if nvidia-smi does not answer."""
    command = ["nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader,nounits"]
    try:
        return subprocess.check_output(command, text=True, timeout=3).splitlines()
    except (OSError, subprocess.SubprocessError):
        return None
