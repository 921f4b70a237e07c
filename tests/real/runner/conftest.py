"""Starts engines on the host's GPU, or else on the emulated device."""

import functools
import os
import pickle
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from harness.children import run_module
from tests.real.runner import cases, judge
from tests.real.runner.emulated import install
from tests.real.runner.mistakes import MISTAKE
from tests.support import families, warm
from tests.support.limits import HANG_S
from tests.support.processes import environment

HAS_GPU = torch.version.cuda is not None and torch.cuda.device_count() > 0
WARM_IMPORTS = (
    "tests.real.runner.emulated.worker",
    "vllm.entrypoints.cli.serve",
    "vllm.model_executor.models.transformers",
    "vllm.v1.engine.async_llm",
    "vllm.v1.engine.core",
    "vllm.v1.executor.multiproc_executor",
    "vllm.v1.worker.gpu.model_runner",
)
VARIABLES = {
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_LOGGING_LEVEL": "INFO",  # the test engine of other tests sets CRITICAL when it is imported
    "KVLEDGER_GLOBAL_SEGMENT_SIZE": "256MiB",
}
CONNECTOR = {
    "kv_connector": "MooncakeLedgerConnector",
    "kv_connector_module_path": "tests.real.runner.watched",
    "kv_role": "kv_both",
}
# A tiny model computes faster than it loads.
SETTINGS = {"decline_slow_loads": False}


@pytest.fixture(scope="session")
def variables(tmp_path_factory):
    """The environment of an engine. On the emulated device, its processes are forks of a process that has imported vLLM."""
    if HAS_GPU:
        return environment(**VARIABLES, TRITON_F32_DEFAULT="ieee")  # TF32 would round by more than the tolerance
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(install.install())
        for name, value in (VARIABLES | install.VARIABLES).items():
            patch.setenv(name, value)
        folder = tmp_path_factory.getbasetemp() / "gpu"
        folder.mkdir(exist_ok=True)
        return {**os.environ, **warm.forking(folder, WARM_IMPORTS)}


@pytest.fixture(scope="session")
def flags_of(tmp_path_factory):
    """Gives the arguments of a case's engines. Each model is made once."""
    folder = tmp_path_factory.mktemp("models")

    def flags(case):
        ranks = case.flags.get("tensor_parallel_size", 1) * case.flags.get("pipeline_parallel_size", 1)
        if HAS_GPU and torch.cuda.device_count() < ranks:
            pytest.skip(f"needs {ranks} GPUs")
        if HAS_GPU and case.model == "mla":
            pytest.skip("vLLM has no MLA backend for float32")
        model, draft = folder / case.model, folder / f"{case.model}-draft"
        if not model.exists():
            cases.make_model(case.model, model)
        given = cases.FLAGS | {"model": str(model), "enforce_eager": not HAS_GPU} | case.flags
        if case.has_eagle:
            if not draft.exists():
                families.make_draft(model, draft)
            given["speculative_config"] = {"method": "eagle", "model": str(draft), "num_speculative_tokens": 2}
        return given

    return flags


@dataclass
class Life:
    """What one engine has answered and logged."""

    answers: dict
    folder: Path

    @functools.cached_property
    def scheduler(self):
        return judge.read_log(self.folder / "scheduler.jsonl")

    @functools.cached_property
    def ranks(self):
        return [judge.read_log(path) for path in sorted(self.folder.glob("rank*.jsonl"))]

    @property
    def figures(self):
        return judge.of_kind(self.scheduler, "state")[-1]["figures"]

    @property
    def jobs(self):
        """How many jobs of each kind the first rank has begun."""
        kinds = {job["job"]: job["kind"] for job in judge.of_kind(self.ranks[0], "job")}
        return Counter(kinds[event["job"]] for event in judge.of_kind(self.ranks[0], "job begins"))

    @functools.cached_property
    def config(self):
        return pickle.loads((self.folder / "config.pickle").read_bytes())

    def count(self, field):
        """The sum of "preempted" or "accepted_drafts" over all steps."""
        return sum(event.get(field, 0) for event in self.scheduler)


@pytest.fixture
def run_engine(variables, flags_of, tmp_path_factory):
    """Runs one engine from its start to its end. The engines of a test share a local store, which the first of them starts."""
    own = variables | {"KVLEDGER_EMBEDDED_DIR": str(tmp_path_factory.mktemp("store"))}

    def run(case, scenes, blocks, *, connector=True, mistake="", **more):
        folder = tmp_path_factory.mktemp("engine")
        flags = flags_of(case) | {"worker_extension_cls": "tests.real.runner.rank.FewBlocks"}
        given = own | {cases.MOST_BLOCKS: str(blocks), MISTAKE: mistake} | more
        if connector:
            flags["kv_transfer_config"] = CONNECTOR | {"kv_connector_extra_config": SETTINGS | case.settings}
            given[cases.LOGS] = str(folder)
        order = {"class": "tests.real.runner.story:Story", "flags": flags, "scenes": scenes}
        return Life(run_module("harness.async_engine", order, folder / "engine", given), folder)

    yield run
    subprocess.run([sys.executable, "-m", "kvledger", "store", "stop"], env=own, check=False, timeout=HANG_S)
