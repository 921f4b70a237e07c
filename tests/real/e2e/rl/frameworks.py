"""The calls with which each framework gives an engine new weights. tests/README.md names the commits that were read.

The order is the framework's. The methods in the ranks are those of `ranks.Trainer`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.real.e2e.rl.replicas import Call, call, in_ranks

KEEP = call("pause_generation", mode="keep", clear_cache=False)
RESUME = call("resume_generation")
WAKE_WEIGHTS = call("wake_up", tags=["weights"])
WAKE_CACHE = call("wake_up", tags=["kv_cache"])
RESET = call("reset_prefix_cache")
RESET_RUNNING = call("reset_prefix_cache", reset_running_requests=True)
RESET_CONNECTOR = call("reset_prefix_cache", reset_connector=True)
RESET_ENCODER = call("reset_encoder_cache")
RESET_ALL = [RESET_CONNECTOR, call("reset_mm_cache"), RESET_ENCODER]

AT_START = {
    "verl": [call("reset_mm_cache"), in_ranks("wrap_logits")],
    "prime-rl": [in_ranks("report_device"), in_ranks("probe")],
    "SkyRL": [],
    "NeMo-RL": [in_ranks("report_device")],
}


def verl_around(write: Call, level: int) -> list[Call]:
    """From `engine_workers.py`, `vllm_rollout.py` and `vllm_async_server.py`."""
    before = [call("sleep", level=level), RESET_ENCODER, WAKE_WEIGHTS, RESET_CONNECTOR]
    return [*before, write, *RESET_ALL, WAKE_CACHE, RESET_CONNECTOR]


def verl_colocated(file: str) -> list[Call]:
    return verl_around(in_ranks("receive", file), level=2)


def verl_separate(file: str) -> list[Call]:
    """From `checkpoint_engine/base.py`."""
    before = [call("pause_generation", mode="abort"), call("sleep", level=2), WAKE_WEIGHTS]
    return [*before, in_ranks("receive", file), *RESET_ALL, WAKE_CACHE, RESET_CONNECTOR, RESUME]


def prime_rl(file: str) -> list[Call]:
    """From `utils/client.py` and `inference/vllm/server.py`. A probe can come at any time."""
    return [KEEP, in_ranks("probe"), in_ranks("receive_by_layers", file), RESUME, in_ranks("probe")]


def in_chunks(file: str) -> list[Call]:
    chunks = [in_ranks("receive_half", file, half) for half in (0, 1)]
    return [in_ranks("begin_layers"), *chunks, in_ranks("end_layers")]


def skyrl_colocated(file: str) -> list[Call]:
    """From `worker_dispatch.py` and `fsdp_worker.py`, like the other modes of SkyRL."""
    return [call("sleep", level=2), WAKE_WEIGHTS, *in_chunks(file), RESET_RUNNING, WAKE_CACHE]


def skyrl_separate(file: str) -> list[Call]:
    return [KEEP, *in_chunks(file), RESET_RUNNING, RESUME]


def skyrl_async(file: str) -> list[Call]:
    return [KEEP, *in_chunks(file), RESUME]


def skyrl_offloading(file: str) -> list[Call]:
    """With `offload_kv_for_weight_sync`."""
    before = [KEEP, in_ranks("release_memory"), in_ranks("restore_memory", "weights")]
    return [*before, *in_chunks(file), in_ranks("restore_memory", "kv_cache"), RESUME]


def nemo_colocated(file: str) -> list[Call]:
    """From `grpo.py`, `vllm_generation.py` and `vllm_worker.py`."""
    return [RESET, call("sleep", level=1), WAKE_WEIGHTS, in_ranks("receive", file), WAKE_CACHE]


def nemo_separate(file: str) -> list[Call]:
    return [RESET, in_ranks("receive", file)]


def nemo_in_flight(file: str) -> list[Call]:
    """From `trajectory_collector.py`."""
    return [in_ranks("receive", file)]


@dataclass(frozen=True)
class Mode:
    framework: str
    update: Callable[[str], list[Call]]

    def __str__(self) -> str:
        return self.update.__name__

    def salt(self, file: str) -> str | None:
        """The `cache_salt` of requests that begin under these weights."""
        return Path(file).stem if self.framework in ("prime-rl", "SkyRL") else None


MODES = [
    Mode("verl", verl_colocated),
    Mode("verl", verl_separate),
    Mode("prime-rl", prime_rl),
    Mode("SkyRL", skyrl_colocated),
    Mode("SkyRL", skyrl_separate),
    Mode("SkyRL", skyrl_async),
    Mode("SkyRL", skyrl_offloading),
    Mode("NeMo-RL", nemo_colocated),
    Mode("NeMo-RL", nemo_separate),
    Mode("NeMo-RL", nemo_in_flight),
]
