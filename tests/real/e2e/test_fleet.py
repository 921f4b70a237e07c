"""The engine of the chart and of the compose file, as a real process with a real model."""

import json
from typing import Any

import pytest
import requests

from harness.model import download
from harness.serving import NAME, ROOT, Served
from kvledger.observe.metrics import BYTES, LANE_UP, LOOKUP_TOKENS, Metric
from tests.support.pods import Fleet, of_chart, of_compose
from tests.support.processes import wait_until

PROMPT = json.loads((ROOT / "docs/first-request.json").read_bytes())["prompt"]
SMALL = (f"--served-model-name={NAME}", "--dtype=float32", "--max-model-len=512", "--block-size=32", "--enforce-eager")
VARIABLES = {
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
}


def total(served: Served, metric: Metric, label: str) -> float:
    samples = served.scrape().get(metric.full_name, {})
    return sum(value for labels, value in samples.items() if label in dict(labels).values())


@pytest.mark.deep
@pytest.mark.parametrize("source", [of_chart, of_compose])
def test_an_engine_has_a_hit_and_stays_in_service_when_its_store_dies(source, tmp_path):
    containers = source(str(download(print)))
    with Fleet(containers, tmp_path) as fleet:
        store = fleet.start("master"), fleet.start("owner")
        engine = fleet.start("engine", *SMALL, **VARIABLES)
        served = Served(fleet.local("http://127.0.0.1:8000"), tmp_path / "engine.log")
        answer = served.complete(PROMPT)

        def asked_again() -> Served:
            served.forget()
            assert served.complete(PROMPT) == answer
            return served

        wait_until(lambda: total(asked_again(), BYTES, "get") > 0, 120)

        for process in store:
            process.kill()
        unanswered = total(served, LOOKUP_TOKENS, "no_answer")
        for _ in range(4):  # enough failures to open the breaker
            asked_again()
            assert fleet.failing("engine") == set()
        assert total(served, LOOKUP_TOKENS, "no_answer") > unanswered
        assert total(served, LANE_UP, "lookup") == 1, "the probe had a series to read"

        body: dict[str, Any] = {"prompt": "Once", "max_tokens": 16, "ignore_eos": True, "stream": True}
        with requests.post(f"{served.url}/v1/completions", json=body, stream=True, timeout=120) as running:
            lines = running.iter_lines()
            next(lines)
            engine.terminate()
            assert any(b'"finish_reason":"length"' in line for line in lines), "a running request is finished"
        assert engine.wait(85) == 0, "the engine ends within its grace period"
        assert fleet.failing("engine") == set(containers["engine"].probes)
