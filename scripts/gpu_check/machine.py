"""What the machine and the device report about themselves."""

import dataclasses
import os
import platform
import subprocess
import timeit

import torch

from kvledger.worker.memory.gpudirect import Gpu
from scripts.gpu_check.figures import emit, figure

FLUSHES = 100


def describe(device: torch.device) -> None:
    with figure("machine", python=platform.python_version(), torch=torch.__version__, cuda=torch.version.cuda) as facts:
        facts.update(glibc=platform.libc_ver()[1], cores=len(os.sched_getaffinity(0)))
        if device.type == "cuda":
            facts.update(gpu=torch.cuda.get_device_name(device), index=device.index, driver=ask_smi("driver_version"))
    if device.type != "cuda":
        emit("write_ordering", "needs a GPU")
        return
    with figure("write_ordering", peermem=os.path.exists("/sys/module/nvidia_peermem")) as facts:
        gpu = Gpu(device.index)
        abilities = gpu.abilities()
        facts.update(dataclasses.asdict(abilities), ordered=abilities.ordered)
        if abilities.can_flush:
            facts["flush_us"] = timeit.timeit(gpu.flush, number=FLUSHES) / FLUSHES * 1e6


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
