"""A new user follows the README, and types each command exactly as it is printed.

The commands for a GPU run on the CPU here. `test_manual.py` checks that no printed command is missing.
"""

import json
import re
import shutil
from unittest.mock import patch

import pytest

from tests.support.printed import ROOT
from tests.support.processes import wait_until

pytestmark = [pytest.mark.release, pytest.mark.deep, pytest.mark.timeout(5400)]

PROMPT_BLOCKS = 10
NEW_ENVIRONMENT = "python3 -m venv ~/kvledger-env && . ~/kvledger-env/bin/activate"
INSTALL = (
    "pip install --no-deps torch==2.13.0 --index-url https://download.pytorch.org/whl/cpu"
    " && pip install '.[cpu]' && pip uninstall -y torchvision torchaudio torchcodec"
)
REQUEST = "curl -s http://127.0.0.1:8000/v1/completions -H 'Content-Type: application/json' -d @docs/first-request.json"
SERVE = (
    "kvledger serve HuggingFaceTB/SmolLM2-135M-Instruct --enforce-eager --block-size 32 --kv-cache-memory-bytes 512M"
)
SERVE_WITH_DISK = (
    "KVLEDGER_DISK_DIR=~/.cache/kvledger-disk kvledger serve HuggingFaceTB/SmolLM2-135M-Instruct"
    " --enforce-eager --block-size 32 --kv-cache-memory-bytes 512M"
)
SERVE_ON_GPU = "KVLEDGER_GLOBAL_SEGMENT_SIZE=auto kvledger serve HuggingFaceTB/SmolLM2-135M-Instruct"
SERVE_ON_GPU_WITH_DISK = (
    "KVLEDGER_GLOBAL_SEGMENT_SIZE=auto KVLEDGER_DISK_DIR=~/.cache/kvledger-disk"
    " kvledger serve HuggingFaceTB/SmolLM2-135M-Instruct"
)
VERIFY = (
    "kvledger verify HuggingFaceTB/SmolLM2-135M-Instruct --enforce-eager --block-size 32 --max-num-batched-tokens 256"
)
FIGURES = "KV Transfer metrics: "


def ask(terminal):
    return json.loads(terminal.run(REQUEST))["choices"][0]["text"]


def has_all_files(terminal):
    """Whether `kvledger keys` shows as many files as objects."""
    (row,) = json.loads(terminal.run("kvledger keys --json"))["namespaces"]
    return row["files"] == row["objects"]


def serve_and_ask(terminal, line, *, adds_disk=False):
    """Start a server, ask, wait as the README says, and stop the server. Returns the answer and the server's log."""
    with terminal.serving(line) as server:
        answer = ask(terminal)
        server.await_output(FIGURES)
        if adds_disk:
            wait_until(lambda: has_all_files(terminal), 120.0)
    if "=auto" not in line:  # on a CPU, the engine's own cache may leave too little memory for such a store
        # vLLM's own traceback at Ctrl-C names the folder of the environment.
        assert re.findall(r"(?:WARNING|ERROR).*kvledger(?!-env).*", server.output()) == []
    return answer, server.output()


def watch_until(terminal, pattern):
    as_on_a_screen = patch.dict(terminal.variables, FORCE_COLOR="1", TERM="xterm")  # or the table is not refreshed
    with as_on_a_screen, terminal.running("kvledger watch") as watch:
        watch.await_output(pattern)


def problems(findings):
    """The lines of `kvledger doctor` that are not plainly ok."""
    return [line for line in findings.splitlines() if not re.match(r"ok +(?!but)\S", line)]


def files(terminal):
    """The names of the objects' files in the README's directory."""
    return [file.name for file in (terminal.home / ".cache/kvledger-disk").rglob("kvl?@*")]


def test_the_first_screen_and_the_other_commands_of_dev(terminal):
    assert re.search(r"^ok +MC .* pass", terminal.run("./dev spec Pins MC", online=True), re.MULTILINE)
    assert "r1 :> -1" in terminal.run("./dev spec BeforeFix52360 BeforeFix51637", online=True)
    terminal.run("./dev prove", online=True)
    assert not (terminal.clone / ".venv").exists()

    stories = terminal.run("./dev conformance --target naive --machines none", online=True, exit_code=1)
    assert "=> blocks-held-during-dma: block 1 is free" in stories

    first, _ = serve_and_ask(terminal, "./dev serve")
    second, log = serve_and_ask(terminal, "./dev serve")
    assert "hit_tokens=320" in log
    assert first == second

    for line in (
        "./dev demo",
        "./dev test",
        "./dev spec MC MCHazards MCDefaultPath",
        "./dev conformance machine --slice main",
        "./dev test --cuda tests/real/gpu/test_connector.py",
    ):
        terminal.run(line, online=True)
    assert "bench" in terminal.run("./dev help")

    terminal.run("./dev test --vllm 0.36.0 tests/unit/settings/test_releases.py", online=True)  # installs that vLLM
    _, log = serve_and_ask(terminal, "./dev serve --vllm 0.36.0")
    assert "version 0.36.0" in log


def test_the_start_in_its_order_and_then_a_clear_that_is_final(terminal):
    terminal.run(NEW_ENVIRONMENT)
    terminal.run(INSTALL, online=True)
    shutil.rmtree(terminal.clone / "impl")  # the installed package must be complete
    assert problems(terminal.run("kvledger doctor")) == []

    first, log = serve_and_ask(terminal, SERVE)
    assert "hit_tokens=" not in log
    assert "objects are encrypted with secret" in log
    second_terminal = terminal.another()
    second_terminal.run(". ~/kvledger-env/bin/activate")
    with terminal.serving(SERVE) as server:
        second = ask(second_terminal)
        server.await_output(f"{FIGURES}hit_tokens=320, .*from_store_memory=320")
        watch_until(second_terminal, r"96\.1")

    third, _ = serve_and_ask(terminal, SERVE_WITH_DISK, adds_disk=True)
    assert len(files(terminal)) == PROMPT_BLOCKS
    terminal.run("kvledger store stop")
    from_disk, log = serve_and_ask(terminal, SERVE_WITH_DISK)
    assert "from_store_disk=320" in log

    assert "PASS" in terminal.run(VERIFY)

    (namespace,) = {name.split("@")[1] for name in files(terminal)}
    assert namespace in terminal.run("kvledger keys")
    terminal.run(f"kvledger clear {namespace}", answer="y\n")
    assert files(terminal) == []
    fourth, log = serve_and_ask(terminal, SERVE_WITH_DISK)
    assert "hit_tokens=" not in log
    assert first == second == third == from_disk == fourth

    terminal.run(f"pip install --force-reinstall --no-deps 'kvledger @ git+file://localhost{ROOT}'", online=True)
    terminal.run("kvledger --version")


def test_the_commands_for_a_gpu_hit_from_memory_and_from_disk(terminal):
    terminal.use_the_environment_of_the_tests()
    first, _ = serve_and_ask(terminal, SERVE_ON_GPU)
    second, log = serve_and_ask(terminal, SERVE_ON_GPU_WITH_DISK, adds_disk=True)
    assert re.search(r"from_store_memory=[1-9]", log)
    terminal.run("kvledger store stop")
    third, log = serve_and_ask(terminal, SERVE_ON_GPU_WITH_DISK)
    assert re.search(r"from_store_disk=[1-9]", log)
    assert first == second == third


def test_with_a_secret_answers_come_from_the_store_and_then_from_the_disk(terminal):
    terminal.use_the_environment_of_the_tests()
    made = terminal.run("kvledger secret new ~/kvledger.secret")
    (fingerprint,) = re.findall(r"fingerprint of the secret: (\w+)", made)
    terminal.run("export KVLEDGER_SECRET_FILE=~/kvledger.secret")

    first, first_log = serve_and_ask(terminal, SERVE_WITH_DISK)
    assert "hit_tokens=" not in first_log
    assert f"with secret {fingerprint}" in first_log
    second, second_log = serve_and_ask(terminal, SERVE_WITH_DISK)
    assert "from_store_memory=320" in second_log
    terminal.run("kvledger store stop")
    third, third_log = serve_and_ask(terminal, SERVE_WITH_DISK)
    assert "from_store_disk=320" in third_log

    assert first == second == third
    assert "copy and check in one pass" in second_log
    assert {name[:5] for name in files(terminal)} == {"kvl4@"}
    secret = (terminal.home / "kvledger.secret").read_text(encoding="ascii").strip()
    assert secret not in made + first_log + second_log + third_log


def test_the_manuals_program_hits_in_its_second_run(terminal):
    terminal.use_the_environment_of_the_tests()
    page = (ROOT / "docs/api.md").read_text(encoding="utf-8")
    (terminal.home / "program.py").write_text(page.partition("```python\n")[2].partition("```")[0])
    outputs = [terminal.run("python ~/program.py") for _ in range(2)]
    assert [re.findall(r"^cached tokens: (\d+)", output, re.MULTILINE) for output in outputs] == [["0"], ["352"]]
