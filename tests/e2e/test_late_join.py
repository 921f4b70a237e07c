"""`kvledger serve` begins while its master is dead, hits from its folder, and joins the store later."""

import random
import sys

from harness.cluster import running_cluster
from harness.model import default_model
from harness.serving import NAME, free_port, running
from kvledger.mooncake.master_http import list_keys
from kvledger.observe import metrics
from tests.support.demos import ONE_THREAD_PER_RANK
from tests.support.processes import wait_until

TOKENS, BLOCK = 128, 32


def test_a_server_starts_without_its_store_and_joins_it(tmp_path):
    port, prompt = free_port(), random.Random(0).choices(range(100, 40_000), k=TOKENS + 1)
    command = [
        sys.executable,
        "-m",
        "kvledger",
        "serve",
        str(default_model(1)),
        "--enforce-eager",
        "--dtype",
        "float32",
    ]
    command += ["--block-size", str(BLOCK), "--host", "127.0.0.1", "--port", str(port), "--served-model-name", NAME]
    with running_cluster(tmp_path, 96 << 20) as cluster:
        cluster.kill_master()
        environment = ONE_THREAD_PER_RANK | {
            "KVLEDGER_DISK_DIR": str(tmp_path / "disk"),
            "KVLEDGER_MASTER_SERVER_ADDRESS": cluster.master_address,
            "KVLEDGER_MODE": "standalone-store",
            "KVLEDGER_START_WITHOUT_STORE": "true",
            "VLLM_HOST_IP": "127.0.0.1",
            "HF_HUB_OFFLINE": "1",
            "VLLM_LOGGING_LEVEL": "INFO",  # the test engine of other tests sets CRITICAL when it is imported
        }
        with running(command, port, tmp_path / "server.log", **environment) as served:
            answer = served.complete(prompt)

            def has_hit(tier):
                served.forget()
                assert served.complete(prompt) == answer
                return served.total(metrics.HIT_TOKENS.full_name, source=tier) >= TOKENS

            def joined():
                return list(served.scrape()[metrics.STORE_JOINED.full_name].values())

            wait_until(lambda: has_hit(metrics.DISK), 30.0, 0.5)
            assert joined() == [0, 0]
            assert "starts without its store, and uses only its folder" in (tmp_path / "server.log").read_text()
            cluster.start_master()
            wait_until(lambda: has_hit(metrics.MEMORY), 60.0, 0.5)
            assert joined() == [1, 1]
            assert len(list_keys(cluster.metrics_port)) == TOKENS // BLOCK
