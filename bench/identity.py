"""What it costs to identify a model: at a first start, at later starts, and in a loop of short `generate` calls.

**Files.** A checkpoint of 4 GB in bfloat16 lies in the page cache. kvledger's digest takes turns with vLLM's own reading
of the same files into memory, which is what a start waits for anyway. The digest runs beside that load and beside the
compilation, so its time is the most that it can add to a start. The checkpoint is also laid out as a download from the Hub.

**Calls.** Real engines run inside a program, with the shapes of SmolLM2-135M and random weights in bfloat16. They
take turns, and each `generate` call has one new prompt of 64 tokens and an answer of one token. With `fixed_weights`, kvledger
does not look at the model between calls. Most CPUs pack the layers' weights, and kvledger then reads only the 57 MB of
embeddings. So the difference is mostly the search through the model's modules, and `weights.py` has the cost of each further GB.
"""

import functools
import hashlib
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from safetensors.torch import save_file
from vllm.model_executor.model_loader.weight_utils import safetensors_weights_iterator

from bench import llm_process
from bench.harness import KVLEDGER, RAW, Findings, Options
from harness.store_secret import store_secret
from kvledger.identity import digest_cache
from kvledger.identity.digest_cache import DigestCache
from kvledger.identity.hub import Snapshot
from kvledger.identity.weights import weights_digest
from kvledger.local_store.attachment import running_local_store

SHARDS, TENSORS, TENSOR_SHAPE = 4, 30, (4096, 4096)
SMOLLM2 = {
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_hidden_layers": 30,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "head_dim": 64,
    "vocab_size": 49_152,
    "tie_word_embeddings": True,
}
PROMPT_TOKENS, ANSWER_TOKENS = 64, 1
LOAD, FIRST = "vLLM reads the checkpoint", "kvledger, first start"
PLAIN = "no connector"

Times = dict[str, list[float]]


def run(options: Options) -> Findings:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        gigabytes, of_files = _time_files(Path(folder), options)
        of_calls = _time_calls(Path(folder), options)
    tables = [
        _table(f"a checkpoint of {gigabytes:.1f} GB", of_files, LOAD, "ms per GB", gigabytes),
        _table("a short `generate` call", of_calls, PLAIN, "ms", 1),
    ]
    return Findings(tables=tables, notes={"identity": {"gigabytes": gigabytes, "seconds": of_files | of_calls}})


def _time_files(folder: Path, options: Options) -> tuple[float, Times]:
    snapshot = folder / "models--bench--model/snapshots" / ("a" * 40)
    files = _download(snapshot, 1 if options.quick else TENSORS)
    kept = DigestCache(str(folder / "digests"))
    weights_digest(files, cache=kept)
    target = torch.ones(TENSOR_SHAPE, dtype=torch.bfloat16)

    def load() -> None:
        for _, tensor in safetensors_weights_iterator(list(map(str, files)), use_tqdm_on_load=False):
            target.copy_(tensor)

    def restart() -> None:
        digest_cache._KNOWN.clear()  # noqa: SLF001 - as in a new process
        weights_digest(files, cache=kept)

    work: dict[str, Callable[[], object]] = {
        LOAD: load,
        FIRST: lambda: weights_digest(files, cache=None),
        "kvledger, restart": restart,
        "kvledger, untouched download from the Hub": lambda: Snapshot(snapshot).edited(files, kept),
    }
    timed = {name: functools.partial(_seconds, one) for name, one in work.items()}
    return sum(file.stat().st_size for file in files) / 1e9, _in_turns(timed, options.repetitions(7, 1), options)


def _download(snapshot: Path, tensors: int) -> list[Path]:
    blobs = snapshot.parent.parent / "blobs"
    blobs.mkdir(parents=True)
    snapshot.mkdir(parents=True)
    values = torch.randn(TENSOR_SHAPE, generator=torch.Generator().manual_seed(0)).bfloat16()
    for shard in range(SHARDS):
        save_file({f"layers.{shard}.{number}": values + number for number in range(tensors)}, blobs / "new")
        with (blobs / "new").open("rb") as content:
            blob = (blobs / "new").rename(blobs / hashlib.file_digest(content, "sha256").hexdigest())
        (snapshot / f"model-{shard}.safetensors").symlink_to(blob)
    return sorted(snapshot.iterdir())


def _time_calls(folder: Path, options: Options) -> Times:
    sizes = SMOLLM2 | ({"num_hidden_layers": 1} if options.quick else {})
    arguments: dict[str, Any] = {"hf_overrides": sizes, "dtype": "bfloat16", "max_model_len": 256}
    prompts = random.Random(0)

    def call(engine: llm_process.LlmProcess) -> float:
        with engine.awake():
            return engine.serve([prompts.choices(range(100, 500), k=PROMPT_TOKENS)], [ANSWER_TOKENS]).seconds

    with running_local_store(folder / "store", 1 << 30) as store, ExitStack() as engines:
        engines.enter_context(mock.patch.dict(os.environ, VLLM_ENABLE_V1_MULTIPROCESSING="0"))
        address = {
            "master_server_address": store.master_address,
            "mode": "standalone-store",
            "store_secret": store_secret(),
        }
        sides: dict[str, tuple[str, dict[str, Any]]] = {
            PLAIN: (RAW, {}),
            "kvledger": (KVLEDGER, address),
            "kvledger with `fixed_weights`": (KVLEDGER, address | {"fixed_weights": True}),
        }
        timed: dict[str, Callable[[], float]] = {}
        for name, (side, settings) in sides.items():
            options.say(f"starting an engine: {name}")
            engine = engines.enter_context(llm_process.started(side, 1, settings, **arguments))
            timed[name] = functools.partial(call, engine)
            timed[name]()
        return _in_turns(timed, options.repetitions(31, 1), options)


def _seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def _in_turns(timed: Mapping[str, Callable[[], float]], rounds: int, options: Options) -> Times:
    times: Times = {name: [] for name in timed}
    options.say(f"{rounds} rounds of: {', '.join(timed)}")
    for number in range(rounds):
        for name in reversed(list(timed)) if number % 2 else timed:
            times[name].append(timed[name]())
    return times


def _table(subject: str, times: Times, peer: str, unit: str, units: float) -> str:
    lines = [f"| {subject}, typical (worst) | {unit} | ratio to the first row |", "| --- | ---: | ---: |"]
    for name, seconds in times.items():
        ratios = [own / other for own, other in zip(seconds, times[peer], strict=True)]
        cost = f"{1000 * statistics.median(seconds) / units:.1f} ({1000 * max(seconds) / units:.1f})"
        lines.append(f"| {name} | {cost} | {statistics.median(ratios):.2f} ({max(ratios):.2f}) |")
    return "\n".join(lines)
