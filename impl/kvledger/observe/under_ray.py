"""What becomes of the metrics when Ray exports them instead of vLLM's server, as under Ray Serve.

Each node of Ray has one page for all its processes. That page differs from vLLM's in these ways:

- `vllm:NAME` is called `ray_vllm_NAME`.
- The labels `ReplicaId` and `WorkerId` tell the processes apart. `ReplicaId` is empty outside of Ray Serve.
- A counter is absent while it is 0, and stays after its process has ended.
- A gauge disappears soon after it was last set, also while its process lives.
"""

import threading
import time
import weakref
from typing import Any

REPEAT_S = 1.0
"""Ray keeps a gauge for two of its report intervals, and an interval lasts at least a second."""
USUAL_PREFIX, RAY_PREFIX = "vllm:", "ray_vllm_"
REPLICA, WORKER = "ReplicaId", "WorkerId"


def usual_name(name: str) -> str:
    """The name that this sample has on the page of vLLM's own server."""
    return USUAL_PREFIX + name.removeprefix(RAY_PREFIX) if name.startswith(RAY_PREFIX) else name


class LastingGauges:
    """Sets gauges again and again, because an engine tells only their changes, and nothing at all while it is idle."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values: dict[Any, float] = {}
        threading.Thread(target=_repeat, args=(weakref.ref(self),), name="kvledger-gauges", daemon=True).start()

    def set(self, gauge: Any, value: float) -> None:
        with self._lock:
            self._values[gauge] = value
            gauge.set(value)

    def forget(self, gauge: Any) -> None:
        with self._lock:
            self._values.pop(gauge, None)

    def repeat(self) -> None:
        with self._lock:
            for gauge, value in self._values.items():
                gauge.set(value)


def _repeat(reference: "weakref.ref[LastingGauges]") -> None:
    """Ends when vLLM has dropped the engine's logger, so that the gauges do not outlive their engine."""
    while (gauges := reference()) is not None:
        gauges.repeat()
        del gauges
        time.sleep(REPEAT_S)
