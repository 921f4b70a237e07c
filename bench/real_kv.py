"""KV of a real model. Constant or random values would pack to any figure."""

import functools
import os
import subprocess
import sys
from pathlib import Path

import torch

TOKENS = 512
TEXTS = ("harness/texts/pride_and_prejudice.txt", "impl/kvledger/protocol/ledger.py", "LICENSE")
ROOT = Path(__file__).parents[1]
DOWNLOAD_S = 1800.0
MODELS = {"SmolLM2": "HuggingFaceTB/SmolLM2-135M-Instruct", "GPT-2": "openai-community/gpt2"}
_DOWNLOAD = "import sys, huggingface_hub as hub; print(hub.snapshot_download(sys.argv[1], allow_patterns=sys.argv[2:]))"


def _folder_of(repository: str) -> str:
    """The simulated engines turn Hugging Face's client off in this process, so a child downloads what the cache lacks."""
    online = {name: value for name, value in os.environ.items() if name != "HF_HUB_OFFLINE"}
    command = [sys.executable, "-c", _DOWNLOAD, repository, "config.json", "tokenizer*.json", "model.safetensors"]
    return subprocess.run(
        command, env=online, stdout=subprocess.PIPE, text=True, check=True, timeout=DOWNLOAD_S
    ).stdout.strip()


@functools.cache
def blocks(name: str, tokens: int) -> torch.Tensor:
    """bf16 KV for prose and code, as a GPU's cache has it: by layer, block, head and token, a key and then its value."""
    from transformers import AutoModel, AutoTokenizer

    folder = _folder_of(MODELS[name])
    tokenizer, network = AutoTokenizer.from_pretrained(folder), AutoModel.from_pretrained(folder, dtype=torch.float32)
    parts = []
    for path in TEXTS:
        ids = tokenizer(
            (ROOT / path).read_text(encoding="utf-8"), truncation=True, max_length=TOKENS, return_tensors="pt"
        )
        with torch.no_grad():
            cache = network(ids.input_ids, use_cache=True).past_key_values
        parts.append(torch.stack([torch.cat([layer.keys[0], layer.values[0]], dim=-1) for layer in cache.layers]))
    by_token = torch.cat(parts, dim=2).to(torch.bfloat16)
    whole = by_token[:, :, : by_token.shape[2] // tokens * tokens]
    return whole.unflatten(2, (-1, tokens)).transpose(1, 2).contiguous()


@functools.cache
def values() -> torch.Tensor:
    """Those of SmolLM2, block after block."""
    return blocks("SmolLM2", 16).permute(1, 2, 0, 3, 4).flatten()


def fill(memory: torch.Tensor) -> None:
    """Fill contiguous memory of any type with these values, again and again."""
    for piece in memory.view(-1).view(torch.bfloat16).split(len(values())):
        piece.copy_(values()[: len(piece)])
