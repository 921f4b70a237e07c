"""Each system runs alone, and twice. The first engine stores prompts, and the second engine finds only their files."""

import json
import math
import random
import shutil
import tempfile
import time
from dataclasses import asdict, replace
from pathlib import Path

from bench import files
from bench.harness import Findings, Options
from bench.peers import lmcache_environment
from bench.peers.answers import Answer, Answers, table
from bench.peers.model import TOKEN_BYTES, VOCABULARY, write_model
from bench.peers.systems import SYSTEMS, TITLES, Setup
from harness.serving import NAME, Served
from kvledger.observe import metrics

LONG_TOKENS, SHORT_TOKENS = 2048, 256
PAUSE_S = 1.0
"""Each system gets this time before each timed request, to finish its work in the background."""
WARM_UP_REQUESTS = 3


def run(options: Options) -> Findings:
    """The disk is the folder for temporary files; TMPDIR chooses another."""
    prompts = [_prompt(seed, LONG_TOKENS) for seed in range(options.repetitions(5, 1))]
    memory_gib = math.ceil((len(prompts) + 2) * LONG_TOKENS * TOKEN_BYTES / (1 << 30))
    found = {}
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        model = Path(folder, "model")
        write_model(model)
        for name in options.only or SYSTEMS:
            work = Path(folder, name)
            setup = Setup(model, work, work / "disk", memory_gib, options.say)
            setup.disk.mkdir(parents=True)
            found[TITLES[name]] = answers = _measure(name, setup, prompts)
            options.say(f"  {name} is done:\n{table({TITLES[name]: answers})}")
            shutil.rmtree(work)
    notes = {
        "lmcache": lmcache_environment.RELEASE,
        "memory_gib": memory_gib,
        "answers": {title: asdict(answers) for title, answers in found.items()},
    }
    return Findings(notes=notes, tables=[table(found)])


def _measure(name: str, setup: Setup, prompts: list[list[int]]) -> Answers:
    answers, files_of_prompts = Answers(), []
    warm_up_prompt, changed_prompt = _prompt(-1001, SHORT_TOKENS), _prompt(-1002, SHORT_TOKENS)

    setup.say(f"  {name}: starting the first engine")
    with SYSTEMS[name](setup) as served:
        _store(served, warm_up_prompt, setup.disk)
        _warm_up(served, warm_up_prompt)
        before_change, changed_files = _store(served, changed_prompt, setup.disk)
        for number, prompt in enumerate(prompts, 1):
            setup.say(f"  {name}: prompt {number} of {len(prompts)}, computed and from memory")
            computed, its_files = _store(served, prompt, setup.disk)
            files_of_prompts.append(its_files)
            answers.computed.append(computed)
            answers.from_memory.append(_ask_after_pause(served, prompt))

    for path in changed_files:
        _zero_the_middle(path)
    files.drop_pages(files.object_files(setup.disk))

    setup.say(f"  {name}: starting the second engine")
    with SYSTEMS[name](setup) as served:
        _warm_up(served, warm_up_prompt)
        for number, (prompt, its_files) in enumerate(zip(prompts, files_of_prompts, strict=True), 1):
            setup.say(f"  {name}: prompt {number} of {len(prompts)}, from the disk and a second time")
            files.make_cold(its_files)
            answers.from_disk.append(_ask_after_pause(served, prompt))
            files.drop_pages(its_files)
            ask = _ask_with_tier if name == "kvledger" else _ask_after_pause
            answers.second_time.append(ask(served, prompt))
        answers.right_after_change = _ask(served, changed_prompt).equals(before_change)
    return answers


def _prompt(seed: int, tokens: int) -> list[int]:
    """One more token follows the full blocks, because vLLM always computes the last token."""
    return random.Random(seed).choices(range(3, VOCABULARY), k=tokens + 1)


def _warm_up(served: Served, prompt: list[int]) -> None:
    """The first requests of an engine are slower than all later requests."""
    for _ in range(WARM_UP_REQUESTS):
        _ask(served, prompt)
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
    body = {
        "model": NAME,
        "prompt": prompt,
        "max_tokens": 1,
        "temperature": 0,
        "logprobs": 0,
        "return_tokens_as_token_ids": True,
    }
    begin = time.perf_counter()
    text = served.call("/v1/completions", body)
    ms = 1000 * (time.perf_counter() - begin)
    reply = json.loads(text)
    logprobs = reply["choices"][0]["logprobs"]
    details = reply["usage"].get("prompt_tokens_details") or {}
    hit_share = details.get("cached_tokens", 0) / (len(prompt) - 1)
    return Answer(ms, logprobs["tokens"][0], logprobs["token_logprobs"][0], hit_share)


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
