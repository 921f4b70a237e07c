"""`kvledger serve` with pipeline stages, with data parallel engines, and on two hosts.

In each test, hits from the store must answer as vLLM's own hits do.
"""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.version import Version

from harness.serving import Served
from harness.store_secret import store_secret
from kvledger.cli.doctor import vllm_version
from kvledger.mooncake.host.installed import master_binary
from tests.support.hosts import Host, two_hosts, why_not
from tests.support.processes import running
from tests.support.tiny_servers import VARIABLES, TinyModel, assert_store_hits_equal, fill_store

pytestmark = pytest.mark.usefixtures("forked_engines")

NO_HOSTS = why_not()
needs_hosts = pytest.mark.skipif(bool(NO_HOSTS), reason=NO_HOSTS)
MASTER = "alpha:50051"


@pytest.mark.needs_newest_vllm
@pytest.mark.skipif(Version(vllm_version()).release[:2] < (0, 35), reason="needs vLLM 0.35")
def test_pipeline_stages_load_their_layers_after_a_restart(tmp_path: Path, environment: dict[str, str]) -> None:
    """On vLLM 0.32, the second stage fails on a CPU, also without a connector.

    So the run on the newest release has this test, by the marker `needs_newest_vllm`.
    """
    model, stages = TinyModel.make("gemma3", tmp_path), "--pipeline-parallel-size=2"
    with model.serving(tmp_path / "first.log", environment, stages) as served:
        own_hits = fill_store(served)
    with model.serving(tmp_path / "second.log", environment, stages) as served:
        assert_store_hits_equal(served, own_hits, model.dtype)


@pytest.mark.deep
def test_a_data_parallel_engine_loads_what_the_other_has_stored(tmp_path: Path, environment: dict[str, str]) -> None:
    """vLLM starts an API server for each engine, and the metrics of both servers must add up."""
    model = TinyModel.make("gemma3", tmp_path)
    with model.serving(tmp_path / "server.log", environment, "--data-parallel-size=2") as served:
        own_hits = fill_store(served, engine=0)
        assert_store_hits_equal(served, own_hits, model.dtype, engine=1)


class Cluster:
    """Two hosts with the store of docs/guides/hosts.md: `alpha` has the master and the memory."""

    def __init__(self, alpha: Host, beta: Host, folder: Path, environment: dict[str, str]) -> None:
        self.alpha, self.beta, self.folder, self.environment = alpha, beta, folder, environment

    def variables(self, host: Host) -> dict[str, str]:
        return self.environment | {
            "MOONCAKE_MASTER": MASTER,
            "KVLEDGER_MODE": "standalone-store",
            "KVLEDGER_STORE_SECRET": store_secret(),
            "KVLEDGER_EMBEDDED_DIR": str(self.folder / host.name),  # the hosts share one file system
            "VLLM_HOST_IP": host.ipv4,
            "GLOO_SOCKET_IFNAME": "eth0",
        }

    @contextlib.contextmanager
    def store(self) -> Iterator[None]:
        master = self.alpha.command(str(master_binary()))
        owner = self.alpha.command(sys.executable, "-m", "kvledger", "store")
        variables = self.variables(self.alpha) | {"KVLEDGER_GLOBAL_SEGMENT_SIZE": "256MiB"}
        with running(master, self.folder / "master.log"):
            self.alpha.await_master(MASTER)
            with running(owner, self.folder / "owner.log", **variables):
                self.beta.await_memory(MASTER)
                yield

    @contextlib.contextmanager
    def serving(self, model: TinyModel, name: str, on_alpha: list[str], on_beta: list[str]) -> Iterator[Served]:
        """`kvledger serve` on both hosts. `alpha` has the API server."""
        headless = self.beta.command(*model.command("--headless", *on_beta))
        log, variables = self.folder / f"{name}-alpha.log", self.variables(self.alpha)
        with (
            running(headless, self.folder / f"{name}-beta.log", **VARIABLES, **self.variables(self.beta)),
            self.alpha.entered(),
            model.serving(log, variables, *on_alpha, before=self.alpha.command()) as served,
        ):
            yield served


@pytest.fixture
def cluster(tmp_path: Path, environment: dict[str, str]) -> Iterator[Cluster]:
    with two_hosts() as (alpha, beta):
        hosts = Cluster(alpha, beta, tmp_path, environment)
        with hosts.store():
            yield hosts


@pytest.mark.deep
@needs_hosts
def test_ranks_on_two_hosts_load_their_own_state_after_a_restart(cluster: Cluster, tmp_path: Path) -> None:
    model = TinyModel.make("qwen3_next_one_head", tmp_path)
    both = ["--tensor-parallel-size=2", "--nnodes=2", f"--master-addr={cluster.alpha.ipv4}"]
    on_alpha, on_beta = [*both, "--node-rank=0"], [*both, "--node-rank=1"]
    with cluster.serving(model, "first", on_alpha, on_beta) as served:
        own_hits = fill_store(served)
    with cluster.serving(model, "second", on_alpha, on_beta) as served:
        assert_store_hits_equal(served, own_hits, model.dtype)


@pytest.mark.deep
@needs_hosts
def test_a_data_parallel_engine_loads_what_another_host_has_stored(cluster: Cluster, tmp_path: Path) -> None:
    model = TinyModel.make("gemma3", tmp_path)
    both = [
        "--data-parallel-size=2",
        "--data-parallel-size-local=1",
        f"--data-parallel-address={cluster.alpha.ipv4}",
        "--data-parallel-rpc-port=13345",  # each test has a network of its own, so the port is free
    ]
    on_alpha, on_beta = [*both, "--api-server-count=1"], [*both, "--data-parallel-start-rank=1"]
    with cluster.serving(model, "server", on_alpha, on_beta) as served:
        own_hits = fill_store(served, engine=0)
        assert_store_hits_equal(served, own_hits, model.dtype, engine=1)
