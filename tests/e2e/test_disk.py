"""`kvledger serve` with `disk_dir`: three times the store's memory survives the death of every process."""

import os
import random
import signal
import subprocess
import sys
import time

import pytest

from harness.model import default_model
from harness.serving import NAME, free_port, running
from kvledger.local_store.lease import find_local_store
from kvledger.observe import metrics
from kvledger.settings.config import load_settings
from tests.support.demos import ONE_THREAD_PER_RANK

KVLEDGER = [sys.executable, "-m", "kvledger"]
MEMORY_BYTES, TOKEN_BYTES, TOKENS = 96 << 20, 46_080, 513


@pytest.mark.deep
def test_a_new_server_hits_what_killed_processes_left_on_the_disk(tmp_path):
    own = {
        "KVLEDGER_DISK_DIR": str(tmp_path / "disk"),
        "KVLEDGER_EMBEDDED_DIR": str(tmp_path / "store"),
        "KVLEDGER_GLOBAL_SEGMENT_SIZE": str(MEMORY_BYTES),
    }
    environment = own | ONE_THREAD_PER_RANK | {"VLLM_HOST_IP": "127.0.0.1", "HF_HUB_OFFLINE": "1"}
    count = 3 * MEMORY_BYTES // (TOKEN_BYTES * TOKENS) + 1
    prompts = [random.Random(seed).choices(range(100, 40_000), k=TOKENS) for seed in range(count)]
    port = free_port()
    command = [*KVLEDGER, "serve", str(default_model(1)), "--enforce-eager", "--block-size", "32", "--dtype", "float32"]
    command += ["--host", "127.0.0.1", "--port", str(port), "--served-model-name", NAME]
    try:
        with running(command, port, tmp_path / "first.log", **environment) as served:
            answers = [served.complete(prompt) for prompt in prompts]
            time.sleep(15)
            store = find_local_store(load_settings({}, own))
            for pid in (store.master_pid, store.pid, *store.info.users):
                if pid != os.getpid():
                    os.kill(pid, signal.SIGKILL)
        assert store.wait_ended(30)
        with running(command, port, tmp_path / "second.log", **environment) as served:
            assert [served.complete(prompt) for prompt in prompts] == answers
            hits = served.scrape()[metrics.HIT_TOKENS.full_name]
            from_disk = sum(value for labels, value in hits.items() if ("source", metrics.DISK) in labels)
    finally:
        subprocess.run([*KVLEDGER, "store", "stop"], env=os.environ | own, check=False, timeout=60)
    print(f"{from_disk:.0f} of {count * TOKENS} tokens came from the disk")
    assert from_disk >= 0.95 * count * TOKENS
