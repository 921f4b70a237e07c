"""The default model: SmolLM2-135M-Instruct from Hugging Face, which keeps it in its own cache.

SmolLM2-135M has 9 query heads and 3 KV heads, which two ranks cannot share evenly. ``pad_heads`` adds one KV group of
zero weights (12 and 4 heads): its queries, keys and values are zero and its output is multiplied by zero, so the
function stays the same. That variant is made once and kept under ``.cache/``.
"""

import argparse
import copy
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.lock import only_one

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
FILES = [
    "config.json",
    "generation_config.json",
    "model.safetensors",
    "special_tokens_map.json",
    "tokenizer.json",
    "tokenizer_config.json",
]
CACHE = Path(__file__).resolve().parent.parent / ".cache" / "models"
QUIET = {"TQDM_DISABLE": "1", "TRANSFORMERS_VERBOSITY": "error"}  # read when they are imported


class ModelError(Exception):
    """There is no model to serve; the message says what to do."""


def default_model(tensor_parallel: int, say: Callable[[str], object] = print) -> Path:
    """The folder to serve with ``tensor_parallel`` ranks, downloaded or made now if it is not there yet."""
    os.environ.update(QUIET)
    plain = download(say)
    if tensor_parallel == 1:
        return plain
    padded = CACHE / "SmolLM2-135M-Instruct-12x4heads"
    with only_one(padded.with_suffix(".lock")):  # two demos that start together make one folder
        if not (padded / "config.json").exists():
            started = time.monotonic()
            say(f"making the model folder {padded.name} (once) …")
            widen(plain, padded)
            say(f"made the model folder in {time.monotonic() - started:.0f} s")
    return padded


def download(say: Callable[[str], object]) -> Path:
    """The model's folder in the cache. Nothing is asked of the network if it is there."""
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import LocalEntryNotFoundError

    try:
        folder = Path(snapshot_download(NAME, allow_patterns=FILES, local_files_only=True))
        if all((folder / name).exists() for name in FILES):  # else a download was cut short
            return folder
    except LocalEntryNotFoundError:
        pass
    say(f"downloading {NAME} (270 MB, once) …")
    try:
        return Path(snapshot_download(NAME, allow_patterns=FILES))
    except Exception as error:  # the client's errors have no class in common
        raise ModelError(
            f"{NAME} cannot be downloaded from Hugging Face: connect this machine, or name a folder with --model DIR ({error})"
        ) from error


def widen(plain: Path, target: Path) -> None:
    """The same model with heads that two ranks can share evenly. The folder appears complete or not at all."""
    from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaForCausalLM

    model = AutoModelForCausalLM.from_pretrained(plain, dtype="float32")
    config, weights = pad_heads(model.config, model.state_dict())
    wider = LlamaForCausalLM(config)
    wider.load_state_dict(weights)
    with tempfile.TemporaryDirectory(prefix=".making-", dir=target.parent) as folder:
        unfinished = Path(folder, "model")
        wider.float().save_pretrained(unfinished)
        AutoTokenizer.from_pretrained(plain).save_pretrained(unfinished)
        unfinished.rename(target)


def pad_heads(config: Any, weights: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """One more KV group, all zero. ``head_dim`` must be explicit, since it no longer follows from the head count."""
    from torch.nn.functional import pad

    head_dim = config.head_dim
    group = config.num_attention_heads // config.num_key_value_heads
    wider = copy.deepcopy(config)
    wider.num_attention_heads += group
    wider.num_key_value_heads += 1
    wider.head_dim = head_dim
    rows = {"q_proj": group * head_dim, "k_proj": head_dim, "v_proj": head_dim}
    padded = dict(weights)
    for name, weight in weights.items():
        projection = name.split(".")[-2]
        if projection in rows:
            padded[name] = pad(weight, (0, 0, 0, rows[projection]))
        elif projection == "o_proj":
            padded[name] = pad(weight, (0, group * head_dim))
    return wider, padded


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m harness.model", description="print the folder of the default model"
    )
    parser.add_argument("--tp", type=int, default=1, help="tensor parallel size it must divide into (default 1)")
    tensor_parallel = parser.parse_args().tp
    try:
        print(default_model(tensor_parallel, say=lambda line: print(line, file=sys.stderr)))
    except ModelError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
