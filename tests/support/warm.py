"""Engines that are forked from a process which has imported vLLM. A start is otherwise mostly imports, in each process.

All test files of one pytest process share one warm process. It does not import kvledger, so each fork does that anew.
"""

import json
import os
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

from harness.children import start_session
from harness.lock import only_one
from harness.plan import ONE_THREAD_PER_RANK
from kvledger.runtime.syscalls import pidfd_open
from tests.support.processes import environment

STAND_IN = Path(__file__).with_name("stand_in")
VARIABLE = "TEST_WARM_PROCESS"
"""With an empty value, an engine gets new processes."""
IMPORTS = (
    "pydantic.v1",
    "vllm.entrypoints.cli.main",
    "vllm.entrypoints.cli.serve",
    "vllm.entrypoints.llm",
    "vllm.entrypoints.openai.responses.api_router",
    "vllm.model_executor.layers.quantization.online.base",
    "vllm.model_executor.models.llama",
    "vllm.v1.attention.backends.cpu_attn",
    "vllm.v1.engine.core",
    "vllm.v1.executor.multiproc_executor",
    "vllm.v1.worker.cpu_worker",
)
SHARED = ONE_THREAD_PER_RANK | {
    "HF_HUB_OFFLINE": "1",
    "TORCHDYNAMO_DISABLE": "1",  # some layers compile kernels in spite of --enforce-eager
    "VLLM_LOGGING_LEVEL": "INFO",
}
READ_AT_IMPORT = (*SHARED, "PYTHONHASHSEED", "PYTHONOPTIMIZE", "VLLM_PLUGINS")
"""A process that has another value of one of these variables is not forked, and says so in its log."""


def forking(folder: Path, imports: Sequence[str] = IMPORTS) -> dict[str, str]:
    """The variables with which engines are forked. The warm process of this folder is started unless it runs."""
    address, log = folder / "warm.socket", folder / "warm.log"
    variables = environment(**SHARED)
    with only_one(folder / "warm.lock"):  # test files run side by side
        if not _listens(address):
            _start(address, log, imports, variables)
    fixed = {name: variables.get(name) for name in READ_AT_IMPORT}
    return SHARED | {
        "PYTHONPATH": os.pathsep.join([str(STAND_IN), variables["PYTHONPATH"]]),
        VARIABLE: json.dumps({"address": str(address), "log": str(log), "variables": fixed}),
    }


def _listens(address: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
        return probe.connect_ex(str(address)) == 0


def _start(address: Path, log: Path, imports: Sequence[str], variables: dict[str, str]) -> None:
    """The socket listens at once, so stand-ins wait there during the imports."""
    address.unlink(missing_ok=True)
    runner = pidfd_open(int(os.environ.get("TEST_RUNNER_PID") or os.getpid()))
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener, open(runner, "rb"):
        listener.bind(str(address))
        listener.listen()
        descriptors = [listener.fileno(), runner]
        command = [sys.executable, "-m", "tests.support.warm_process", *map(str, descriptors), *imports]
        start_session(command, log, "ab", env=variables, pass_fds=descriptors)
