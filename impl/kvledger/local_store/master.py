"""Starts and ends the local store's `mooncake_master`, which serves on loopback and dies with its parent."""

import signal
import subprocess
import time

from kvledger.errors import StoreError
from kvledger.local_store.ports import free_ports
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.host.installed import master_binary
from kvledger.runtime.clock import running_time
from kvledger.runtime.syscalls import signal_at_parents_end
from kvledger.runtime.times import (
    MASTER_END_TIMEOUT_S,
    MASTER_START_TIMEOUT_S,
)

WATERMARK = 0.865
"""Objects with a trailer can fill the store at 89 %, below Mooncake's default watermark."""
EVICTION_RATIO = 0.03
"""Each eviction scans all keys, so small evictions cost CPU time. Large evictions leave memory unused."""
EVICTION_FLAGS = (f"--eviction_high_watermark_ratio={WATERMARK}", f"--eviction_ratio={EVICTION_RATIO}")
SSD_TIER_FLAGS = (
    "--enable_offload=true",
    "--offloading_queue_limit=1000000",  # an object that finds the queue full is never written
    "--promotion_on_hit=true",  # a hit from the disk returns to memory
    "--promotion_admission_threshold=1",
    "--promotion_max_per_heartbeat=256",
)
_PORT_ATTEMPTS = 5
_POLL_S = 0.02


def start_master(*flags: str) -> tuple["subprocess.Popen[bytes]", int, int]:
    """Start a master; answers it, its RPC port and its HTTP port. Tries again if somebody was faster at a port."""
    for _ in range(_PORT_ATTEMPTS):
        rpc_port, metrics_port = free_ports(2)
        master = subprocess.Popen(
            [*master_command(rpc_port, metrics_port), *flags, "--minloglevel=1"],  # else each eviction is logged
            stdin=subprocess.DEVNULL,
            preexec_fn=lambda: signal_at_parents_end(signal.SIGKILL),  # noqa: PLW1509  no other Python thread runs yet
        )
        if _await_master(master, rpc_port):
            return master, rpc_port, metrics_port
        end_master(master)
    raise StoreError(
        "local store",
        None,
        f"mooncake_master did not start in {_PORT_ATTEMPTS} attempts; it ended with status {master.returncode}",
    )


def master_command(rpc_port: int, metrics_port: int) -> list[str]:
    return [
        str(master_binary()),
        "--rpc_address=127.0.0.1",
        f"--rpc_port={rpc_port}",
        "--metrics_host=127.0.0.1",
        f"--metrics_port={metrics_port}",
        "--enable_metric_reporting=false",  # else a long line in the log every few seconds; /metrics stays
        *EVICTION_FLAGS,
    ]


def _await_master(master: "subprocess.Popen[bytes]", rpc_port: int) -> bool:
    """Wait until the master answers; false if it ended or the time is up."""
    deadline = running_time() + MASTER_START_TIMEOUT_S
    while master.poll() is None and running_time() < deadline:
        if master_answers(f"127.0.0.1:{rpc_port}", 1.0):
            return master.poll() is None
        time.sleep(_POLL_S)
    return False


def end_master(master: "subprocess.Popen[bytes]") -> None:
    """Killed: it has nothing to save, and its own way to end takes a second."""
    master.kill()
    master.wait(MASTER_END_TIMEOUT_S)
