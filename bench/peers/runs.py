"""`peers`: the time to first token of a hit with kvledger, LMCache and vLLM's offloading, from memory and from disk.

Each system runs in vLLM's API server, with a disk tier in `TMPDIR` and enough memory for all prompts. It runs twice:
its first engine stores the prompts, and its second engine finds only their files. The systems take turns for each of 12
prompts, so that a slow minute of the machine affects all of them. They need 20 GiB of memory together.

- LMCache 0.5.7.post1 runs its server with `fs_native`, and `LMCacheMPConnector` with `engine_driven` copies. The
  benchmark installs it into `.cache/peers`, and turns its usage tracking off.
- vLLM's `OffloadingConnector` has the tier `fs`. Its copies need CUDA, so memory copies on one thread replace them.
  These copies are written for vLLM 0.32.

The model has random weights and 128 KiB of KV for each token, and a prompt has 2,048 tokens. A time covers the HTTP
request for one token, with the local prefix cache empty. An output is correct if it has the computed token, with a log
probability within 0.001.

Before a hit from the disk, all processes restart, and the files leave the page cache. The host of a virtual machine may
cache the disk, so the benchmark reads all files once beforehand. For the last row, the middle half of each file is
overwritten with zeros while no process runs.
"""

import contextlib
import math
import tempfile
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from bench import files
from bench.harness import Findings, Options
from bench.peers import lmcache_environment
from bench.peers.answers import Answer, Answers, table
from bench.peers.client import first_token
from bench.peers.client import random_prompt as _prompt
from bench.peers.model import TOKEN_BYTES, write_model
from bench.peers.systems import SYSTEMS, TITLES, Setup
from harness.serving import Served
from kvledger.observe import metrics

LONG_TOKENS, SHORT_TOKENS = 2048, 256
PAUSE_S = 1.0
"""Each system gets this time before each timed request, to finish its work in the background."""
WARM_UP_REQUESTS = 3
ROUNDS = 12
WARM_UP_SEED, CHANGED_SEED = -1001, -1002


@dataclass(slots=True)
class _Trial:
    """One system, and what it has answered so far."""

    name: str
    setup: Setup
    answers: Answers = field(default_factory=Answers)
    files_of_prompts: list[list[Path]] = field(default_factory=list)
    before_change: Answer | None = None

    @property
    def disk(self) -> Path:
        return self.setup.work / "disk"


def run(options: Options) -> Findings:
    """The disk is the folder for temporary files; TMPDIR chooses another."""
    prompts = [_prompt(seed, LONG_TOKENS) for seed in range(options.repetitions(ROUNDS, 1))]
    memory_gib = math.ceil((len(prompts) + 2) * LONG_TOKENS * TOKEN_BYTES / (1 << 30))
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        model = Path(folder, "model")
        write_model(model)
        trials = [
            _Trial(name, Setup(model, Path(folder, name), Path(folder, name, "disk"), memory_gib, options.say))
            for name in options.only or SYSTEMS
        ]
        _first_engines(trials, prompts)
        _second_engines(trials, prompts)
    found = {TITLES[trial.name]: trial.answers for trial in trials}
    notes = {
        "lmcache": lmcache_environment.RELEASE,
        "memory_gib": memory_gib,
        "answers": {title: asdict(answers) for title, answers in found.items()},
    }
    return Findings(notes=notes, tables=[table(found)])


def _start(trials: list[_Trial], stack: contextlib.ExitStack) -> list[tuple[_Trial, Served]]:
    engines = []
    for trial in trials:
        trial.setup.say(f"  {trial.name}: starting an engine")
        trial.disk.mkdir(parents=True, exist_ok=True)
        engines.append((trial, stack.enter_context(SYSTEMS[trial.name](trial.setup))))
    return engines


def _turns(engines: list[tuple[_Trial, Served]], rounds: int, what: str) -> Iterator[tuple[int, _Trial, Served]]:
    """Each round begins with another system."""
    for number in range(rounds):
        first = number % len(engines)
        for trial, served in engines[first:] + engines[:first]:
            trial.setup.say(f"  {trial.name}: prompt {number + 1} of {rounds}, {what}")
            yield number, trial, served


def _first_engines(trials: list[_Trial], prompts: list[list[int]]) -> None:
    changed_files = []
    with contextlib.ExitStack() as stack:
        engines = _start(trials, stack)
        for trial, served in engines:
            _store(served, _prompt(WARM_UP_SEED, SHORT_TOKENS), trial.disk)
            _warm_up(served)
            trial.before_change, its_files = _store(served, _prompt(CHANGED_SEED, SHORT_TOKENS), trial.disk)
            changed_files += its_files
        for number, trial, served in _turns(engines, len(prompts), "computed and from memory"):
            computed, its_files = _store(served, prompts[number], trial.disk)
            trial.files_of_prompts.append(its_files)
            trial.answers.computed.append(computed)
            trial.answers.from_memory.append(_ask_after_pause(served, prompts[number]))
    for path in changed_files:
        _zero_the_middle(path)
    for trial in trials:
        files.drop_pages(files.object_files(trial.disk))


def _second_engines(trials: list[_Trial], prompts: list[list[int]]) -> None:
    with contextlib.ExitStack() as stack:
        engines = _start(trials, stack)
        for _, served in engines:
            _warm_up(served)
        for number, trial, served in _turns(engines, len(prompts), "from the disk and a second time"):
            files.make_cold(trial.files_of_prompts[number])
            trial.answers.from_disk.append(_ask_after_pause(served, prompts[number]))
            files.drop_pages(trial.files_of_prompts[number])
            ask = _ask_with_tier if trial.name == "kvledger" else _ask_after_pause
            trial.answers.second_time.append(ask(served, prompts[number]))
        for trial, served in engines:
            after_change = _ask(served, _prompt(CHANGED_SEED, SHORT_TOKENS))
            trial.answers.right_after_change = trial.before_change is not None and after_change.equals(
                trial.before_change
            )


def _warm_up(served: Served) -> None:
    """The first requests of an engine are slower than all later requests."""
    for _ in range(WARM_UP_REQUESTS):
        _ask(served, _prompt(WARM_UP_SEED, SHORT_TOKENS))
        time.sleep(0.2)


def _store(served: Served, prompt: list[int], disk: Path) -> tuple[Answer, list[Path]]:
    """Compute a new prompt, and wait until its files are on the disk. Returns the answer and these files."""
    before = files.object_files(disk)
    answer = _ask(served, prompt)
    new_files = files.await_new_files(disk, before, (len(prompt) - 1) * TOKEN_BYTES)
    files.drop_pages(new_files)
    return answer, new_files


def _zero_the_middle(path: Path) -> None:
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(size // 4)
        file.write(bytes(size // 2))


def _ask(served: Served, prompt: list[int]) -> Answer:
    """One token, with an empty prefix cache in vLLM."""
    served.forget()
    return first_token(served, prompt)


def _ask_after_pause(served: Served, prompt: list[int]) -> Answer:
    time.sleep(PAUSE_S)
    return _ask(served, prompt)


def _ask_with_tier(served: Served, prompt: list[int]) -> Answer:
    """kvledger's metrics say from which tier the tokens came. Reading them is a part of the pause."""
    counter = metrics.PREFIX + "hit_tokens_total"
    pause_ends = time.monotonic() + PAUSE_S
    time.sleep(PAUSE_S / 2)
    before = served.total(counter, source=metrics.MEMORY)
    time.sleep(max(0.0, pause_ends - time.monotonic()))
    answer = _ask(served, prompt)
    served.await_idle()
    from_memory = served.total(counter, source=metrics.MEMORY) - before
    return replace(answer, from_memory_share=from_memory / (len(prompt) - 1))
