"""Checks a module's second proof with the user's TLAPS. That proof uses nothing of this package's translator."""

import contextlib
import hashlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from dataclasses import dataclass

from conformance.tla import module, tlc
from conformance.tla.java import Missing

VARIABLE = "TLAPM"
LIMIT_S = 3600.0
PROGRESS_S = 30.0
_PROVED = re.compile(r"all (\d+) obligations? proved", re.IGNORECASE)
_FAILED = re.compile(r"obligations? failed|\[ERROR\]", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Verdict:
    """`text` is the `text_hash` of what TLAPS has read."""

    module: str
    text: str
    ok: bool
    obligations: int
    output: str


def modules_of(name: str) -> tuple[str, str]:
    return name, f"{name}Proof"


def has_proof(name: str) -> bool:
    return all(map(module.text_of, modules_of(name)))


def text_hash(name: str) -> str:
    """Of a module and its proof, without their comments."""
    texts = [module.meaning(module.text_of(one)) for one in modules_of(name)]
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:16]


def program() -> str:
    named = os.environ.get(VARIABLE) or "tlapm"
    found = shutil.which(named)
    if found is None:
        raise Missing(
            f"--tlaps finds no program {named}. Remedy: install TLAPS (https://github.com/tlaplus/tlapm), "
            f"and put tlapm on PATH or name it in {VARIABLE}"
        )
    return os.path.abspath(found)


def check(name: str) -> Verdict:
    """Runs in an empty folder, because tlapm would trust the results that it has cached beside a module."""
    files = [tlc.find(f"{one}.tla") for one in modules_of(name)]
    with tempfile.TemporaryDirectory(prefix="kvledger-tlaps-") as folder:
        for file in files:
            shutil.copy(file, folder)
        output, code = _run([program(), files[-1].name], folder)
    proved = sum(map(int, _PROVED.findall(output)))
    ok = code == 0 and proved > 0 and not _FAILED.search(output)  # the exit code alone is no verdict
    return Verdict(name, text_hash(name), ok, proved, output)


def _run(command: list[str], folder: str) -> tuple[str, int]:
    """The output and the exit code. tlapm gets a session of its own, so that its solvers end with it."""
    began = time.monotonic()
    with subprocess.Popen(
        command,
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            while time.monotonic() - began < LIMIT_S:
                try:
                    output, _ = process.communicate(timeout=PROGRESS_S)
                except subprocess.TimeoutExpired:
                    print(f"tlapm has run for {time.monotonic() - began:.0f} s", flush=True)
                else:
                    return output, process.returncode
            return f"tlapm did not end within {LIMIT_S:.0f} s", 1
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
