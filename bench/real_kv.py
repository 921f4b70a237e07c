"""KV of a real model. Constant or random values would compress to any figure."""

import functools
import os
import subprocess
import sys
from pathlib import Path

import torch

from harness import model

TOKENS = 512
TEXTS = ("harness/texts/pride_and_prejudice.txt", "impl/kvledger/protocol/ledger.py", "LICENSE")
ROOT = Path(__file__).parents[1]
DOWNLOAD_S = 1800.0


def _download_model() -> None:
    """The simulated engines turn Hugging Face's client off in this process, so a child downloads what the cache lacks."""
    online = {name: value for name, value in os.environ.items() if name != "HF_HUB_OFFLINE"}
    command = [sys.executable, "-c", "from harness import model; model.download(print)"]
    subprocess.run(command, cwd=ROOT, env=online, stdout=subprocess.DEVNULL, check=True, timeout=DOWNLOAD_S)


@functools.cache
def values() -> torch.Tensor:
    """bf16 KV of the demo's model for prose and code, token after token, so that any 24 KiB have all layers."""
    from transformers import AutoModel, AutoTokenizer

    _download_model()
    folder = model.default_model(1, lambda _: None)
    tokenizer, network = AutoTokenizer.from_pretrained(folder), AutoModel.from_pretrained(folder, dtype=torch.float32)
    parts = []
    for name in TEXTS:
        text = (ROOT / name).read_text(encoding="utf-8")
        with torch.no_grad():
            cache = network(tokenizer(text, return_tensors="pt").input_ids[:, :TOKENS], use_cache=True).past_key_values
        by_layer = torch.stack([torch.cat([layer.keys[0], layer.values[0]], dim=-1) for layer in cache.layers])
        parts.append(by_layer.permute(2, 0, 1, 3).flatten().to(torch.bfloat16))
    return torch.cat(parts)


def fill(memory: torch.Tensor) -> None:
    """Fill contiguous memory of any type with these values, again and again."""
    for piece in memory.view(-1).view(torch.bfloat16).split(len(values())):
        piece.copy_(values()[: len(piece)])
