"""`kvledger serve` with `disk_dir`: a prompt in constant use outlives other traffic, and the death of every process."""

import os
import random
import signal
import subprocess
import sys

import pytest

from harness.model import default_model
from harness.serving import NAME, free_port, running
from kvledger.disk.folder import Folder
from kvledger.local_store.attachment import find_local_store, list_keys
from kvledger.observe import metrics
from kvledger.settings.loading import load_settings
from tests.support.demos import ONE_THREAD_PER_RANK
from tests.support.processes import wait_until

KVLEDGER = [sys.executable, "-m", "kvledger"]
DISK_BYTES, TOKEN_BYTES, TOKENS, BLOCK = 32 << 20, 46_080, 128, 32


def hit_tokens(served, source):
    return served.total(metrics.HIT_TOKENS.full_name, source=source)


@pytest.mark.deep
def test_a_prompt_in_use_hits_after_ten_folders_of_traffic_and_a_kill(tmp_path):
    own = {
        "KVLEDGER_DISK_DIR": str(tmp_path / "disk"),
        "KVLEDGER_DISK_SIZE": str(DISK_BYTES),
        "KVLEDGER_EMBEDDED_DIR": str(tmp_path / "store"),
        "KVLEDGER_GLOBAL_SEGMENT_SIZE": "96MiB",
    }
    environment = own | ONE_THREAD_PER_RANK | {"VLLM_HOST_IP": "127.0.0.1", "HF_HUB_OFFLINE": "1"}
    count = 10 * DISK_BYTES // (TOKEN_BYTES * TOKENS) + 2
    hot, *others = (random.Random(seed).choices(range(100, 40_000), k=TOKENS + 1) for seed in range(count))
    port, folder = free_port(), Folder(tmp_path / "disk")
    command = [*KVLEDGER, "serve", str(default_model(1)), "--enforce-eager", "--dtype", "float32"]
    command += ["--block-size", str(BLOCK), "--host", "127.0.0.1", "--port", str(port), "--served-model-name", NAME]
    try:
        with running(command, port, tmp_path / "first.log", **environment) as served:
            answer = served.complete(hot)
            for number, prompt in enumerate(others):
                served.complete(prompt, max_tokens=1)
                if number % 2:
                    served.complete(hot, max_tokens=1)
            assert hit_tokens(served, metrics.DISK) == 0, "only hits in other tiers have kept the files"
            store = find_local_store(load_settings({}, own))
            for pid in (store.master_pid, store.pid, *store.info.users):
                if pid != os.getpid():
                    os.kill(pid, signal.SIGKILL)
        assert store.wait_ended(30)
        assert 0.8 * DISK_BYTES < sum(entry.size for entry in folder.entries()) <= DISK_BYTES

        with running(command, port, tmp_path / "second.log", **environment) as served:
            assert served.complete(hot) == answer
            wait_until(lambda: hit_tokens(served, metrics.DISK) == TOKENS, 30.0, 0.2)
            store = find_local_store(load_settings({}, own))
            wait_until(lambda: len(list_keys(store.metrics_port)) >= TOKENS // BLOCK, 30.0, 0.2)
            served.forget()
            assert served.complete(hot) == answer
            wait_until(lambda: hit_tokens(served, metrics.MEMORY) == TOKENS, 30.0, 0.2)
    finally:
        subprocess.run([*KVLEDGER, "store", "stop"], env=os.environ | own, check=False, timeout=60)
