"""The order of the check: the store, the engine, one trial for each prompt, the clean-up, and the report."""

import contextlib
import functools
import itertools
import json
import os
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvledger.cli import serve
from kvledger.cli.doctor import without_vllm
from kvledger.cli.verify import engine as engines
from kvledger.cli.verify import store as stores
from kvledger.cli.verify.engine import Engine
from kvledger.cli.verify.prompts import Shape, conversation, lengths, make_prompt, with_other_prefix
from kvledger.cli.verify.report import Report, say
from kvledger.cli.verify.server import Role
from kvledger.cli.verify.stopping import Interrupted, NotChecked, signals_held, stop_if_interrupted, stop_if_wrong
from kvledger.cli.verify.store import Store
from kvledger.cli.verify.verdict import DISK, MEMORY, STORE_HITS, Answer, Trial, Verdict, store_hits
from kvledger.errors import KvledgerError
from kvledger.plugin import NAME
from kvledger.scheduler.replication_check import NOT_REPLICATED
from kvledger.settings.config import EXTRA_CONFIG
from kvledger.settings.place import decided

OWN_HITS = 3
MOST_LOADS = 5
"""On a busy host a lookup or a load may take too long, and the engine then computes the prompt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choices:
    """The command's own options."""

    private_store: bool
    allow_eviction: bool
    start_timeout_s: float


def verify(arguments: list[str], environ: Mapping[str, str], choices: Choices) -> Report:
    """Run the check. Progress goes to stderr. Only the engine's log stays behind, and only if the check does not pass."""
    report = Report()
    with signals_held(), tempfile.TemporaryDirectory(prefix="kvledger-verify-") as folder:
        descriptor, name = tempfile.mkstemp(prefix="kvledger-verify-", suffix=".log")
        os.close(descriptor)
        log = Path(name)
        try:
            _check(arguments, environ, choices, Path(folder), log, report)
        except Interrupted as interruption:
            report.obstacle, report.signal = str(interruption), interruption.number
        except KvledgerError as error:
            report.obstacle = str(error)
        if report.verdict()[0] is Verdict.PASS or report.signal or not log.stat().st_size:
            log.unlink()
        else:
            report.log = log
    return report


def _check(
    arguments: list[str], environ: Mapping[str, str], choices: Choices, folder: Path, log: Path, report: Report
) -> None:
    given, others = serve.split_arguments(arguments)
    config = stores.config_for_check({"kv_connector": NAME, **given}, environ, folder, private=choices.private_store)
    with contextlib.ExitStack() as stack:
        stack.enter_context(stores.own_folder(config[EXTRA_CONFIG]["disk_dir"]))
        stop_if_wrong(without_vllm(config, environ, serve.model_in(others)))
        store = stack.enter_context(stores.opened(config, environ, allow_eviction=choices.allow_eviction))
        report.store = store.describe()
        config[EXTRA_CONFIG] = decided(config[EXTRA_CONFIG], environ)
        stop_if_interrupted()
        say(f"starting the engine with {report.store}; its log is {log}")
        # The last removal must come after the engine's end, because a running engine may still save.
        after_the_engine = stack.enter_context(contextlib.ExitStack())
        engine = stack.enter_context(engines.running([*others, serve.OPTION, json.dumps(config)], environ, folder, log))
        stack.callback(say, "stopping the engine")
        role = engine.role(choices.start_timeout_s)
        after_the_engine.enter_context(stores.own_folder(role.disk_dir))  # several hosts agree on another name
        if role.headless:
            say("this host only runs ranks; press Ctrl-C when the first host has printed its verdict")
            engine.wait_for_end(2 * choices.start_timeout_s)
            raise NotChecked("this host only runs ranks; the first host prints the verdict")
        if not store.temporary:
            after_the_engine.callback(_remove_or_tell, store, role.cache_prefix, report)
        engine.wait_for_start(choices.start_timeout_s)
        _try_prompts(engine, store, role, report)


def _remove_or_tell(store: Store, prefix: str, report: Report) -> None:
    try:
        store.remove(prefix)
    except KvledgerError as error:
        prefix = store.stored_prefix(prefix)
        report.warnings.append(f"objects with the prefix {prefix} may stay until the store evicts them: {error}")


def _try_prompts(engine: Engine, store: Store, role: Role, report: Report) -> None:
    report.shape = shape = engine.shape()
    say(f"the engine has {shape.describe()}")
    wanted = [(name, [length]) for name, length in lengths(shape, store.room()).items()]
    if not wanted:
        raise NotChecked(
            f"--max-model-len {shape.max_model_len} leaves no room for a hit with blocks of {shape.block} tokens; raise it"
        )
    if turns := conversation(shape):
        wanted.append(("three turns", turns))
    report.tiers = [MEMORY] if role.disk_dir is None else [MEMORY, DISK]
    engine.watch_hits()
    # Each prompt is tried, and each data parallel engine gets a prompt.
    count = max(len(wanted), role.engines)
    _warm_up(engine, role, make_prompt(wanted[0][1][-1], shape, seed=count))  # no trial has this seed
    empty_memory = functools.partial(store.remove, role.cache_prefix)
    empty_memory()  # a killed check on the same hosts may have left objects
    for number, (name, (*earlier, length)) in enumerate(itertools.islice(itertools.cycle(wanted), count)):
        say(f"prompt {number + 1} of {count}: {name}, {length} tokens")
        store.check_room(shape.bytes_of(length))
        trials = _Trials(engine, number % role.engines, shape, report.tiers, empty_memory)
        report.trials.append(trials.run(name, make_prompt(length, shape, seed=number), earlier))
        report.faults = engine.faults()
        if NOT_REPLICATED in report.faults:
            # The log has the ranks and the layer, unless VLLM_LOGGING_LEVEL hides errors.
            without_log = f"{NOT_REPLICATED}; serve this model with store_copies_once: false"
            report.stopped_by = next((line for line in engine.log_lines() if NOT_REPLICATED in line), without_log)
            return
        empty_memory()


def _warm_up(engine: Engine, role: Role, prompt: list[int]) -> None:
    """vLLM compiles a kernel for the first request with log probabilities, even with --enforce-eager."""
    say("warming up the engine")
    for number in range(role.engines):
        engine.ask(prompt, number, load=False, save_tokens=0)


@dataclass(frozen=True, slots=True)
class _Trials:
    """Tries prompts on the data parallel engine with this `number`."""

    engine: Engine
    number: int
    shape: Shape
    tiers: list[str]
    empty_memory: Callable[[], None]

    def run(self, name: str, prompt: list[int], earlier: Sequence[int]) -> Trial:
        """All hits use the KV of one computation, so their bytes must be equal. Turns of the `earlier` lengths come first."""
        stored = self._tokens_to_save(prompt)
        self.engine.forget()  # places that no step writes are then equal on all ranks
        computed, *_ = [self._ask(prompt[:length], save_tokens=stored) for length in (*earlier, len(prompt))]
        own = [self._ask(prompt, save_tokens=stored) for _ in range(OWN_HITS)]
        self.engine.wait_for_saves()
        loaded = {tier: self._load(prompt, tier, own[-1].from_prefix_cache) for tier in self.tiers}
        other_prefix = self._ask(with_other_prefix(prompt, own[-1].from_prefix_cache, self.shape))
        return Trial(
            name=name,
            engine=self.number,
            prompt_tokens=len(prompt),
            computed=computed,
            own=own,
            loaded=loaded,
            other_prefix=other_prefix,
        )

    def _tokens_to_save(self, prompt: list[int]) -> int:
        """With a draft model vLLM may drop the last block of its own hit, and a longer hit would not be comparable."""
        if not self.shape.has_draft:
            return len(prompt)
        self._ask(prompt)
        return self._ask(prompt).from_prefix_cache

    def _load(self, prompt: list[int], tier: str, length: int) -> list[Answer]:
        answers: list[Answer] = []
        while len(answers) < MOST_LOADS and len(store_hits(answers, tier, length)) < STORE_HITS:
            self.engine.forget()
            if tier == DISK:
                self.engine.wait_for_files(self.number)
                self.empty_memory()
            answers.append(self._ask(prompt, load=True))
        self.engine.wait_for_files(self.number)  # a hit from the disk returns to memory, and would stay there
        return answers

    def _ask(self, prompt: list[int], *, load: bool = False, save_tokens: int = 0) -> Answer:
        return self.engine.ask(prompt, self.number, load=load, save_tokens=save_tokens)
