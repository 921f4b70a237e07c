"""A new user follows the pages on installation and migration, and types each command exactly as it is printed."""

import json
import os
import re
import shutil

import pytest

from harness.model import download
from tests.real.e2e.test_new_user import FIGURES, NEW_ENVIRONMENT, ask, problems, watch_until

pytestmark = [pytest.mark.release, pytest.mark.deep, pytest.mark.timeout(5400)]

MASTER = "mooncake_master --eviction_high_watermark_ratio=0.865 --eviction_ratio=0.03"
CONNECTOR = """--kv-transfer-config '{"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both"}'"""
DOCTOR = """kvledger doctor --kv-transfer-config '{"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both"}'"""
VERIFY = (
    "kvledger verify MODEL --private-store"
    """ --kv-transfer-config '{"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both"}'"""
)
USUAL_COMMAND = (
    "python -m vllm.entrypoints.openai.api_server --model MODEL"
    " --enforce-eager --block-size 32 --kv-cache-memory-bytes 512M"
)
"""In vLLM's build for CPUs, the command `vllm` does not work."""


def packages(terminal):
    listed = terminal.run("pip list --format json 2> /dev/null")
    return {package["name"].replace("_", "-"): package["version"] for package in json.loads(listed)}


def builds_of_mooncake(terminal):
    return [name for name in packages(terminal) if name.startswith("mooncake")]


def test_each_installation_for_a_gpu_leaves_one_build_of_mooncake(terminal):
    """Without a GPU, these packages install but do not serve."""
    terminal.run(NEW_ENVIRONMENT)
    terminal.run("pip install '.[cuda13]'", online=True)
    complete = packages(terminal)
    assert builds_of_mooncake(terminal) == ["mooncake-transfer-engine-cuda13"]
    assert terminal.run("python -c 'import torch; print(torch.version.cuda)'").startswith("13.")

    terminal.run("pip uninstall -y kvledger")
    terminal.run("pip install .", online=True)
    assert packages(terminal) == complete

    terminal.run("pip uninstall -y kvledger mooncake-transfer-engine-cuda13")
    terminal.run("pip install '.[cuda12]'", online=True)
    assert builds_of_mooncake(terminal) == ["mooncake-transfer-engine"]
    assert packages(terminal)["vllm"] == complete["vllm"]


def test_a_storage_node_needs_no_vllm(terminal, alpha_and_beta):
    node = terminal.another(alpha_and_beta[1])
    node.run(NEW_ENVIRONMENT)
    node.run("pip install . mooncake-transfer-engine-non-cuda", online=True)
    assert "vllm" not in packages(node)

    terminal.run(". ~/kvledger-env/bin/activate")
    with terminal.running(MASTER):
        node.host.await_master("alpha:50051")
        findings = node.run("MOONCAKE_MASTER=alpha:50051 kvledger doctor --storage-node")
    assert [line for line in findings.splitlines() if not line.startswith("ok")] == []


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("apt-get"), reason="needs root on Debian or Ubuntu")
def test_the_system_libraries_install(terminal):
    line = "sudo apt-get install libibverbs1 ibverbs-providers libnuma1 libcurl4"
    root_needs_no_sudo = 'sudo() { "$@"; }'
    terminal.run(f"{root_needs_no_sudo}; {line}", online=True, answer="y\n")
    assert "libmlx5" in terminal.run("ldconfig -p")


def test_torchvision_comes_in_its_build_for_cpus(terminal):
    terminal.run(NEW_ENVIRONMENT)
    line = "pip install --no-deps 'torchvision==0.28.*' --index-url https://download.pytorch.org/whl/cpu"
    output = terminal.run(line, online=True, exit_code=None)
    if re.search("NewConnectionError|NameResolutionError", output):
        pytest.skip("PyTorch's index cannot be reached")
    assert re.fullmatch(r"0\.28\.\d+\+cpu", packages(terminal)["torchvision"])


def test_an_engine_of_the_in_tree_connector_migrates(terminal):
    terminal.use_the_environment_of_the_tests()
    (terminal.clone / "MODEL").symlink_to(download(print))
    settings = {
        "master_server_address": "alpha:50051",
        "metadata_server": "P2PHANDSHAKE",
        "protocol": "tcp",
        "global_segment_size": "2GB",
        "local_buffer_size": "256MB",
    }
    (terminal.home / "mooncake.json").write_text(json.dumps(settings))
    terminal.run("export MOONCAKE_CONFIG_PATH=~/mooncake.json")

    in_tree = CONNECTOR.replace("MooncakeLedgerConnector", "MooncakeStoreConnector")
    with terminal.running("mooncake_master"):
        terminal.host.await_master("alpha:50051")
        with terminal.serving(f"{USUAL_COMMAND} {in_tree}"):
            before = ask(terminal)
            assert "KVLEDGER_STORE_SECRET" in terminal.run(DOCTOR, exit_code=1)
            terminal.run("kvledger secret new ~/kvledger.secret")
            terminal.run("export KVLEDGER_STORE_SECRET=~/kvledger.secret")
            (warning,) = problems(terminal.run(DOCTOR))
        assert "eviction_high_watermark_ratio" in warning
        assert "PASS" in terminal.run(VERIFY)

    with terminal.running(MASTER):
        terminal.host.await_master("alpha:50051")
        with terminal.serving(f"{USUAL_COMMAND} {CONNECTOR}") as server:
            assert ask(terminal) == before
            server.await_output(f"{FIGURES}.*saved")
            watch_until(terminal, "saved")
