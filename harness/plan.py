"""What one run of real engines is asked to do: a value, given to every child process as JSON."""

import dataclasses
import hashlib
import json
import os
from pathlib import Path
from typing import Any

BLOCK_SIZE = 32  # tokens; the CPU attention backend wants a multiple of 32
MAX_MODEL_LEN = 1024
MAX_NUM_SEQS = 8
MAX_BATCHED_TOKENS = 512
ROOM = (
    640 / 48
)  # the reference engine's pool, in tiny ones: for every block of every sequence, so that nothing is evicted
DUMP = "heads, types"  # the form of what a reference engine keeps: another word where that changes
TOLERANCE = 1e-3  # of the audit, with float32
DELAY_MS = "DEMO_STORE_DELAY_MS"  # environment: how long each store operation of a rank waits first
FAULT_SEED = "DEMO_FAULT_SEED"  # environment: what the faults of ChaoticConnector are drawn from
SEGMENT_BYTES = 2 << 30  # the local store's memory: room for everything, so nothing is evicted there either
ONE_THREAD_PER_RANK = {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
"""A rank's threads wait for each other after every operator. On a busy host, one of them often has no core, and a step then
takes ten times as long. A single thread slows down only as much as its share of the CPU does."""


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """One run. ``pool_blocks`` is the tiny KV pool of the cold and warm engines."""

    model: str
    tensor_parallel: int = 1
    warm_tensor_parallel: int | None = None  # the warm engine's, if it is not the same
    num_prompts: int = 24
    max_new_tokens: int = 48
    pool_blocks: int = 64
    single_prompt: bool = False  # after the batch, each engine serves one long prompt alone, to time it without a queue
    dtype: str = "float32"
    connector: str | None = None  # "module:Class", another class to test; None: kvledger by its registered name
    store_delay_ms: int = 0
    fault_seed: int | None = None  # of ChaoticConnector
    transfer_mode: str | None = None
    compression: str = "auto"
    local_store: str | None = None  # the folder of a local store, which the engines then use instead of an address
    cold_only: bool = False
    kill_master: bool = False
    trace_dir: str | None = None  # where the engines record the protocol's events
    extra: dict[str, Any] = dataclasses.field(default_factory=dict)  # further settings of the connector
    speculative: dict[str, Any] | None = None  # vLLM's speculative_config, of all engines

    def reference_key(self) -> str:
        """What the reference engine's results depend on; nothing of the connector, the store or the tiny pool."""
        from kvledger.cli.doctor import vllm_version  # --help works before kvledger is installed

        facts = [self.model, self.tensor_parallel, self.num_prompts, self.max_new_tokens, self.dtype, DUMP]
        facts.append(vllm_version())  # releases differ in hashes and cache groups
        if cuda := os.environ.get("KVLEDGER_DEV_CUDA"):  # a GPU computes other bits than a CPU
            facts.append(cuda)
        if self.speculative:
            facts.append(json.dumps(self.speculative))
        if self.single_prompt:
            facts.append("single prompt")
        return hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:12]

    @property
    def tolerance(self) -> float:
        """Of the audit: how far a value may be off, as a share of the largest one. Types of half the width round more."""
        return TOLERANCE if self.dtype == "float32" else 50 * TOLERANCE

    @property
    def reference_blocks(self) -> int:
        """The reference engine's pool."""
        return int(self.pool_blocks * ROOM)

    def secret_file(self) -> str | None:
        """The file with the secret of the run's objects. None if they are plain."""
        secret = self.kv_transfer_config("")["kv_connector_extra_config"].get("store_secret")
        if secret is not None:
            return None if secret == "off" else str(secret)
        from kvledger.local_store.own_secret import FILE_NAME

        return None if self.transfer_mode == "direct" else f"{self.local_store}/{FILE_NAME}"

    def kv_transfer_config(self, store_address: str) -> dict[str, Any]:
        """What a user writes after ``--kv-transfer-config``, with the run's own store."""
        from harness.store_secret import store_secret  # --help works before kvledger is installed

        by_address = {"mode": "standalone-store", "master_server_address": store_address}
        by_folder = {"embedded_dir": self.local_store, "global_segment_size": SEGMENT_BYTES}
        extra: dict[str, Any] = {
            **(by_folder if self.local_store else by_address),
            "compression": self.compression,
            "save_decode_cache": True,  # not the default; more blocks in motion, more to check
            "write_policy": "write_through",  # the demo loads a prompt right after it was computed
            "trace_dir": self.trace_dir,
            "transfer_mode": self.transfer_mode or "auto",
        }
        if not self.local_store:
            extra["store_secret"] = store_secret(extra | self.extra)
        config: dict[str, Any] = {"kv_role": "kv_both", "kv_connector_extra_config": extra | self.extra}
        connector = self.connector or ("harness.faulty_connector:SlowConnector" if self.store_delay_ms else None)
        if connector is None:
            return config | {"kv_connector": "MooncakeLedgerConnector"}
        module, _, name = connector.partition(":")
        return config | {"kv_connector": name, "kv_connector_module_path": module}

    def environment(self) -> dict[str, str]:
        """The environment of an engine process: one process per engine (ranks apart), loopback only, no model hub."""
        root = str(Path(__file__).resolve().parent.parent)
        path = os.pathsep.join([root, *filter(None, [os.environ.get("PYTHONPATH")])])
        values = {
            "PYTHONPATH": path,
            "HF_HUB_OFFLINE": "1",
            "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
            "VLLM_HOST_IP": "127.0.0.1",
            "VLLM_CPU_KVCACHE_SPACE": "2",
            "VLLM_NO_USAGE_STATS": "1",
            DELAY_MS: str(self.store_delay_ms),
            FAULT_SEED: str(self.fault_seed),
        }
        return {**ONE_THREAD_PER_RANK, **os.environ, **values}
