"""The one launcher of TLC: a run in a directory of its own, bounded by CPU time, and what its output says."""

import os
import re
import resource
import signal
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from conformance.tla import java
from scripts.selection import seed

SPEC = Path(__file__).resolve().parents[2] / "spec"
FOLDERS = (SPEC, SPEC / "models", SPEC / "mutants", SPEC / "tools")
"""Where modules and configurations lie; TLC looks in all of them for what a module EXTENDS."""
RESULTS = {
    0: "pass",
    10: "assumption",
    11: "deadlock",
    12: "invariant",
    13: "property",
    75: "evaluation error",
    150: "parse error",
    151: "config error",
}
OUT_OF_TIME = {-signal.SIGKILL, -signal.SIGXCPU}
WALL_PER_CPU = 8
TRACE_STEPS = 150
"""The length of a simulated behaviour."""
VERDICTS = ("invariant", "property")
"""The results that come with a counterexample."""
_STATE = re.compile(
    r"^(?:State )?(\d+): (?:<(\w+)(?:\((?s:.*?)\))? (?:predicate|line [^\n]*)>|(Stuttering)|(Back to state[^\n]*))$",
    re.M,
)
"""TLC 1.8 adds the arguments to an action, and a long argument takes several lines."""
_ENDED = re.compile(r"\d states (?:generated|checked)")

_COVERAGE = re.compile(r"^<(\w+) line [^\n]*>: \d+:(\d+)$", re.M)
_REPORT = "The coverage statistics at"


class UnreadableOutputError(RuntimeError):
    """TLC has printed something that the readers do not know."""


@dataclass(slots=True)
class Run:
    """Outcome of one model. `trace` holds (action, state text) of a counterexample, in order."""

    result: str
    property: str = ""
    distinct: int = 0
    generated: int = 0
    depth: int = 0
    seconds: float = 0.0
    trace: list[tuple[str, str]] = field(default_factory=list)
    output: str = ""
    taken: dict[str, int] = field(default_factory=dict)
    """How often TLC has taken each action, if it was asked for its coverage."""
    vacuous: list[str] = field(default_factory=list)
    """What cannot happen or cannot fail in the model (`conformance/model/vacuity.py`)."""


def _number(pattern: str, text: str) -> int:
    found = re.findall(pattern, text)
    return int(found[-1].replace(",", "")) if found else 0


def read_trace(output: str) -> list[tuple[str, str]]:
    """The states of the counterexample in TLC's output, each with the action that led to it.

    Raises:
        UnreadableOutputError: the head of a state has an unknown form.
    """
    heads = list(_STATE.finditer(output))
    understood = {head.start() for head in heads}
    for line in re.finditer(r"^(?:State )?\d+: .*", output, re.M):
        if line.start() not in understood:
            raise UnreadableOutputError(f"a counterexample has a line of an unknown form: {line[0][:200]}")
    trace: list[tuple[str, str]] = []
    if not heads:
        alone = re.search(r"violated by the initial state:\n(.*?)\n\n", output, re.S)
        return [("Initial", alone[1])] if alone else []
    for head, following in zip(heads, [*heads[1:], None], strict=True):
        body = output[head.end() : following.start() if following else len(output)]
        body = re.split(r"\n\n|\n\d+ states generated", body.lstrip("\n"))[0]
        trace.append((head[2] or head[3] or head[4], body.strip()))
    return trace


def read_coverage(output: str) -> dict[str, int]:
    """How often each action was taken, by TLC's last report. An action may have several lines, one for each of its cases."""
    taken: Counter[str] = Counter()
    for action, count in _COVERAGE.findall(output.rpartition(_REPORT)[2]):
        taken[action] += int(count)
    return dict(taken)


def read(output: str, code: int) -> Run:
    """What TLC's output and exit code say. An exit code is a verdict only together with the output that belongs to it."""
    run = Run(RESULTS.get(code, f"exit {code}"), output=output)
    named = re.search(r"(?:Invariant|Action property|Temporal property|property) (\w+) (?:is|was) violated", output)
    run.property = named[1] if named else ""
    run.generated = _number(r"([\d,]+) states (?:generated|checked)", output)
    run.distinct = _number(r"([\d,]+) distinct states found", output)
    run.depth = _number(r"depth of the complete state graph search is (\d+)", output)
    try:
        run.trace = read_trace(output) if code not in (0, 1) else []
    except UnreadableOutputError as error:
        return Run("unreadable output", output=f"{output}\n{error}")
    if (run.result in VERDICTS and not run.trace) or (run.result == "pass" and not _ENDED.search(output)):
        return Run("unreadable output", output=output)
    return run


def find(name: str) -> Path:
    """The file of a module (`MC.tla`) or configuration (`MC.cfg`).

    Raises:
        FileNotFoundError: no folder of the specification has it.
    """
    for folder in FOLDERS:
        if (folder / name).is_file():
            return folder / name
    raise FileNotFoundError(f"{name} is in none of {', '.join(f.name for f in FOLDERS)} of the specification")


def launch(
    module: Path,
    cfg_text: str,
    scratch: Path,
    *,
    timeout_s: float,
    heap: str = "2g",
    short: bool = False,
    options: Sequence[str] = (),
    folders: Sequence[Path] = FOLDERS,
) -> tuple[str, int]:
    """Run TLC on the file `module` with a configuration, for `timeout_s` of CPU time; its output and exit code.

    The JVM keeps to `scratch`. A `short` run (below some 30,000 states) is done before the JVM's second compiler pays:
    it runs without it. Modules are looked for beside `module` first, then in `folders`.
    """
    config = scratch / "model.cfg"
    config.write_text(cfg_text, encoding="utf-8")
    (scratch / ".tlaplus").mkdir(exist_ok=True)
    (scratch / ".tlaplus" / "esc.txt").write_text("NO_STATISTICS\n", encoding="utf-8")  # a newer TLC calls home
    jar = java.jar()
    command = [
        java.java(), f"-Xmx{heap}", "-XX:+UseSerialGC", *(["-XX:TieredStopAtLevel=1"] if short else []),
        f"-Djava.io.tmpdir={scratch}", f"-Duser.home={scratch}",
        f"-DTLA-Library={os.pathsep.join(map(str, folders))}", "-cp", str(jar),
        "tlc2.TLC", "-workers", "1", "-deadlock", "-fp", "0", "-seed", str(1 + seed()),
        "-metadir", str(scratch / "meta"), "-config", str(config), *options, *java.options(jar), module.name,
    ]  # fmt: skip
    return _run(command, module.parent, timeout_s)


def _run(command: list[str], folder: Path, timeout_s: float) -> tuple[str, int]:
    """Output and exit code. The limit is on CPU time where the system has one, for a busy machine is not a wrong model."""
    with subprocess.Popen(
        command, cwd=folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        wall_s = timeout_s
        if hasattr(resource, "prlimit"):
            resource.prlimit(process.pid, resource.RLIMIT_CPU, (int(timeout_s), int(timeout_s) + 5))
            wall_s = timeout_s * WALL_PER_CPU
        try:
            output, _ = process.communicate(timeout=wall_s)
        except subprocess.TimeoutExpired:
            process.kill()
            output, _ = process.communicate()
        return output, process.returncode


def check(
    module: str,
    cfg_text: str,
    *,
    timeout_s: float,
    short: bool = False,
    traces: int = 0,
    coverage: bool = False,
    text: str = "",
) -> Run:
    """Run TLC on a module, see `launch`. It is one of the specification, unless `text` gives it.

    With `traces`, TLC simulates that many behaviours. With `coverage`, it counts how often it takes each action.
    """
    options = ["-simulate", f"num={traces}", "-depth", str(TRACE_STEPS)] if traces else []
    if coverage:
        options += ["-coverage", "1000"]  # minutes between two reports; one more comes at the end
    with tempfile.TemporaryDirectory(prefix="kvledger-tlc-") as scratch:
        file = Path(scratch, f"{module}.tla") if text else find(f"{module}.tla")
        if text:
            file.write_text(text, encoding="utf-8")
        started = time.monotonic()
        output, code = launch(file, cfg_text, Path(scratch), timeout_s=timeout_s, short=short, options=options)
    run = read(output, code)
    if code in OUT_OF_TIME:
        run = Run("timeout", output=output, distinct=run.distinct)
    if coverage and run.result == "pass":
        run.taken = read_coverage(output)
        if not any(run.taken.values()):
            run = Run("unreadable output", output=f"{output}\nTLC's coverage is missing, or has an unknown form")
    run.seconds = time.monotonic() - started
    return run
