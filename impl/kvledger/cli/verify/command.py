"""The order of the check: the store, the engine, one trial for each prompt, the clean-up, and the report."""

import contextlib
import itertools
import json
import os
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from kvledger.cli import serve
from kvledger.cli.doctor import without_vllm
from kvledger.cli.verify import engine as engines
from kvledger.cli.verify import store as stores
from kvledger.cli.verify.engine import Engine
from kvledger.cli.verify.prompts import Prompt, lengths, make_prompt
from kvledger.cli.verify.report import Report, say
from kvledger.cli.verify.server import Role
from kvledger.cli.verify.stopping import Interrupted, NotChecked, signals_held, stop_if_interrupted, stop_if_wrong
from kvledger.cli.verify.store import Store
from kvledger.cli.verify.verdict import Answer, Trial, Verdict, is_store_hit
from kvledger.errors import KvledgerError
from kvledger.plugin import NAME
from kvledger.scheduler.copy_check import NOT_COPIES
from kvledger.settings.config import EXTRA_CONFIG
from kvledger.settings.place import decided

OWN_HITS = 4
STORE_HITS = 3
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
    stop_if_wrong(without_vllm(config, environ, serve.model_in(others)))
    with contextlib.ExitStack() as stack:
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
    wanted = list(lengths(shape, store.room()).items())
    if not wanted:
        raise NotChecked(
            f"--max-model-len {shape.max_model_len} leaves no room for a hit with blocks of {shape.block} tokens; raise it"
        )
    # Each prompt is tried, and each data parallel engine gets a prompt.
    count = max(len(wanted), role.engines)
    store.remove(role.cache_prefix)  # a killed check on the same hosts may have left objects
    for number, (name, length) in enumerate(itertools.islice(itertools.cycle(wanted), count)):
        say(f"prompt {number + 1} of {count}: {name}, {length} tokens")
        store.check_room(shape.bytes_of(length))
        trial = _trial(engine, make_prompt(name, length, shape, seed=number), number % role.engines)
        report.trials.append(trial)
        report.faults = engine.faults()
        if NOT_COPIES in report.faults:
            # The log has the ranks and the layer, unless VLLM_LOGGING_LEVEL hides errors.
            without_log = f"{NOT_COPIES}; serve this model with store_copies_once: false"
            report.stopped_by = next((line for line in engine.log_lines() if NOT_COPIES in line), without_log)
            return
        store.remove(role.cache_prefix)


def _trial(engine: Engine, prompt: Prompt, number: int) -> Trial:
    """The own hits and the store's hits all use the KV of one computation, so that rounding in that KV plays no part."""
    computed = engine.ask(prompt.tokens, number, load=False, store=True)
    own = [engine.ask(prompt.tokens, number, load=False, store=True) for _ in range(OWN_HITS)]
    engine.wait_for_saves()
    hit = own[-1].from_own_cache
    loaded: list[Answer] = []
    while len(loaded) < MOST_LOADS and sum(is_store_hit(answer, hit) for answer in loaded) < STORE_HITS:
        engine.forget()
        loaded.append(engine.ask(prompt.tokens, number, load=True, store=False))
    control = engine.ask(prompt.with_other_prefix(hit), number, load=False, store=False)
    return Trial(
        name=prompt.name,
        engine=number,
        prompt_tokens=len(prompt.tokens),
        computed=computed,
        own=own,
        loaded=loaded,
        control=control,
    )
