"""A new user follows the README: installs kvledger, serves, has hits from memory and disk, verifies, and clears the store.

The commands are read from the README. Only what a test must choose differs: folders, and a free port.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvledger.local_store.ports import free_ports
from tests.support.processes import processes_with, wait_until

ROOT = Path(__file__).resolve().parents[3]
INSTALL_TIMEOUT_S = 1800.0
START_TIMEOUT_S = 1200.0
ANSWER_TIMEOUT_S = 300.0
PROMPT_BLOCKS = 10

pytestmark = [pytest.mark.release, pytest.mark.deep, pytest.mark.timeout(5400)]


def commands() -> list[str]:
    """The indented lines of the README's section "Start"."""
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    section = text.partition("\n## Start\n")[2].partition("\n## ")[0]
    return [line.strip() for line in section.splitlines() if line.startswith("    ")]


def command(start: str, part: str = "") -> str:
    """The one command of the README that begins so and has this in it."""
    (found,) = (line for line in commands() if line.startswith(start) and part in line)
    return found


class NewUser:
    """Somebody with an empty home. Until `install`, they use the environment of the tests."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.port = free_ports(1)[0]
        self.log = home / "server.log"
        self.flags = ""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("KVLEDGER_", "MOONCAKE_"))}
        for name in ("PYTHONPATH", "VIRTUAL_ENV", "XDG_RUNTIME_DIR", "VLLM_LOGGING_LEVEL"):
            kept.pop(name, None)
        cache = os.environ.get("HF_HOME", str(Path("~/.cache/huggingface").expanduser()))
        self._environ = kept | {"HOME": str(home), "HF_HOME": cache, "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
        self._environ["KVLEDGER_EMBEDDED_DIR"] = str(home / "store")  # the default store may serve another test
        self.activate = f". {Path(sys.executable).parent / 'activate'}"

    def run(self, line: str, timeout_s: float) -> str:
        """A line in a shell of its own, in the user's environment; what it printed."""
        line = f"{self.activate} && {line}"
        done = subprocess.run(
            ["bash", "-c", line], cwd=self.home, env=self._environ, capture_output=True, text=True, timeout=timeout_s, check=False
        )  # fmt: skip
        assert done.returncode == 0, f"{line}\n{done.stdout[-3000:]}\n{done.stderr[-6000:]}"
        return done.stdout

    def install(self) -> None:
        """From a copy of the checkout's files. A clone would lack the changes that are not committed."""
        listed = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
        for name in subprocess.check_output(listed, cwd=ROOT, text=True, timeout=60).splitlines():
            if os.path.lexists(ROOT / name):
                (self.home / "clone" / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.home / "clone" / name, follow_symlinks=False)
        make, _, activate = command("python3 -m venv").partition("&&")
        self.activate = "true"
        self.run(make, 120.0)
        self.activate = activate.strip()
        self.run(f"cd clone && {command('pip install', '[cpu]')}", INSTALL_TIMEOUT_S)
        shutil.rmtree(self.home / "clone")

    def ask(self) -> str:
        """The answer to the README's request."""
        line = command("curl").replace(":8000", f":{self.port}").replace("@docs/", f"@{ROOT}/docs/")
        return str(json.loads(self.run(line, ANSWER_TIMEOUT_S))["choices"][0]["text"])

    def serve_and_ask(self, variables: str = "", *, files: int = 0) -> tuple[str, str]:
        """Start the server with these variables, ask, and stop it with Ctrl-C. The answer, and the server's log.

        The user first waits for so many `files`, which the engine writes after the answer.
        """
        serve = f"{command('kvledger serve')} --host 127.0.0.1 --port {self.port} {self.flags}"
        line = f"{self.activate} && {variables} exec {serve}"
        with self.log.open("wb") as log:
            server = subprocess.Popen(
                ["bash", "-c", line], cwd=self.home, env=self._environ, stdout=log, stderr=log, start_new_session=True
            )
        try:
            self._await_server(server)
            answer = self.ask()
            self._await_figures()
            wait_until(lambda: len(self.files()) >= files, pause_s=0.2)
        finally:
            server.send_signal(signal.SIGINT)
            try:
                server.wait(120.0)
            except subprocess.TimeoutExpired:
                os.killpg(server.pid, signal.SIGKILL)
                raise
        return answer, self.log.read_text(errors="replace")

    def files(self) -> list[str]:
        """The names of the objects' files in the README's folder."""
        return [file.name for file in (self.home / ".cache/kvledger-disk").rglob("kvl?@*")]

    def _await_server(self, server: "subprocess.Popen[bytes]") -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            assert server.poll() is None, self.log.read_text(errors="replace")[-6000:]
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/health", timeout=5.0):
                    return
            except (urllib.error.URLError, OSError):
                time.sleep(1.0)
        pytest.fail(f"no server after {START_TIMEOUT_S:g} s: {self.log.read_text(errors='replace')[-6000:]}")

    def _await_figures(self) -> None:
        """vLLM logs its figures every 10 s."""
        deadline = time.monotonic() + 40.0
        while "KV Transfer metrics:" not in self.log.read_text(errors="replace") and time.monotonic() < deadline:
            time.sleep(0.5)


@pytest.fixture
def user(tmp_path: Path) -> Iterator[NewUser]:
    home = tmp_path / "home"
    home.mkdir()
    new = NewUser(home)
    yield new
    new.run("kvledger store stop || true", 60.0)


def test_the_readme_in_its_order_and_then_a_clear_that_is_final(user: NewUser) -> None:
    user.install()
    findings = user.run(command("kvledger doctor"), START_TIMEOUT_S).splitlines()
    assert [line for line in findings if not line.startswith("ok")] == []

    first, log = user.serve_and_ask()
    assert "hit_tokens=" not in log
    second, log = user.serve_and_ask()
    assert re.search(r"KV Transfer metrics: .*hit_tokens=[1-9]", log), log[-6000:]
    assert "copy and check in one pass" in log, log[-6000:]

    with_disk = command("KVLEDGER_DISK_DIR=").split()[0]
    third, log = user.serve_and_ask(with_disk, files=PROMPT_BLOCKS)
    user.run(command("kvledger store stop"), 60.0)
    from_disk, log = user.serve_and_ask(with_disk)
    assert "from_store_disk=320" in log, log[-6000:]
    (namespace,) = {name.split("@")[1] for name in user.files()}
    assert "PASS" in user.run(command("kvledger verify"), START_TIMEOUT_S)

    assert namespace in user.run("kvledger keys", 120.0)
    user.run(f"echo y | kvledger clear {namespace}", 120.0)
    assert user.files() == []
    fourth, log = user.serve_and_ask(with_disk)
    assert "KV Transfer metrics:" in log
    assert "hit_tokens=" not in log

    assert first == second == third == from_disk == fourth
    user.run("kvledger store stop", 60.0)
    wait_until(lambda: not processes_with(str(user.home), "cmdline"), pause_s=0.2)
    user.run(f"pip install --force-reinstall --no-deps 'kvledger @ git+file://localhost{ROOT}'", INSTALL_TIMEOUT_S)
    user.run("kvledger --version", 60.0)


def test_with_a_secret_answers_come_from_the_store_and_then_from_the_disk(user: NewUser) -> None:
    user.flags = "--enforce-eager"  # the test above compiles the model, which takes minutes
    made = user.run("kvledger secret new ~/kvledger.secret", 60.0)
    (fingerprint,) = re.findall(r"fingerprint of the secret: (\w+)", made)
    (with_secret,) = re.findall(r"KVLEDGER_SECRET_FILE=.*", made)
    variables = f"{with_secret} KVLEDGER_DISK_DIR=~/.cache/kvledger-disk"

    first, first_log = user.serve_and_ask(variables, files=PROMPT_BLOCKS)
    assert "hit_tokens=" not in first_log
    assert f"sealed with secret {fingerprint}" in first_log, first_log[-6000:]
    second, second_log = user.serve_and_ask(variables)
    assert re.search(r"KV Transfer metrics: .*from_store_memory=[1-9]", second_log), second_log[-6000:]
    user.run("kvledger store stop", 60.0)
    third, third_log = user.serve_and_ask(variables)
    assert re.search(r"KV Transfer metrics: .*from_store_disk=[1-9]", third_log), third_log[-6000:]

    assert first == second == third
    assert "copy and check in one pass" in second_log, second_log[-6000:]
    assert {name[:5] for name in user.files()} == {"kvl4@"}
    secret = (user.home / "kvledger.secret").read_text(encoding="ascii").strip()
    assert secret not in made + first_log + second_log + third_log
    user.run("kvledger store stop", 60.0)
    wait_until(lambda: not processes_with(str(user.home), "cmdline"), pause_s=0.2)


def test_the_manuals_program_hits_in_its_second_run(user: NewUser) -> None:
    page = (ROOT / "docs/api.md").read_text(encoding="utf-8")
    (user.home / "program.py").write_text(page.partition("```python\n")[2].partition("```")[0])
    outputs = [user.run("python program.py", START_TIMEOUT_S) for _ in range(2)]
    assert [re.findall(r"^cached tokens: (\d+)", output, re.MULTILINE) for output in outputs] == [["0"], ["352"]]
