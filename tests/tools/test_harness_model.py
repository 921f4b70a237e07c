"""The demo's model: taken from the cache without a network, and heads may be added without changing the function."""

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from harness.model import FILES, NAME, pad_heads

ROOT = Path(__file__).resolve().parents[2]
HEADS = {"num_attention_heads": 6, "num_key_value_heads": 2, "head_dim": 8}
ASK = "import pathlib, sys; from harness import model; model.CACHE = pathlib.Path(sys.argv[1]); print(model.default_model(2))"


def tiny() -> LlamaForCausalLM:
    torch.manual_seed(0)
    return LlamaForCausalLM(
        LlamaConfig(hidden_size=72, intermediate_size=64, num_hidden_layers=2, vocab_size=99, **HEADS)
    )


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[dict[str, str]]:
    """An environment whose hub does not answer, and whose cache is empty."""
    with socket.socket() as taken:  # bound and not listening: every connection is refused
        taken.bind(("127.0.0.1", 0))
        address = f"http://127.0.0.1:{taken.getsockname()[1]}"
        unset = {name: value for name, value in os.environ.items() if name not in ("HF_HUB_CACHE", "HF_HUB_OFFLINE")}
        yield unset | {"HF_ENDPOINT": address, "HF_HOME": str(tmp_path / "hub")}


@pytest.mark.long
def test_a_model_in_the_cache_needs_no_network(hub: dict[str, str], tmp_path: Path) -> None:
    """And what is made of it for two ranks is made once, in two lines."""
    repository = tmp_path / "hub" / "hub" / f"models--{NAME.replace('/', '--')}"
    snapshot = repository / "snapshots" / "0123456789"
    tiny().save_pretrained(snapshot)
    PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.WordLevel({"a": 0}, "a"))).save_pretrained(snapshot)
    for name in FILES:
        if not (snapshot / name).exists():
            (snapshot / name).write_text("{}", encoding="utf-8")
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(snapshot.name, encoding="utf-8")

    command = [sys.executable, "-c", ASK, str(tmp_path / "made")]
    first, second = (
        subprocess.run(command, check=False, cwd=ROOT, env=hub, capture_output=True, text=True, timeout=300)
        for _ in range(2)
    )
    assert (first.returncode, first.stderr, second.stderr) == (0, "", "")
    made = Path(second.stdout.strip())
    assert re.fullmatch(rf"making .*{made.name}.*\nmade .* \d+ s\n{made}\n", first.stdout)
    config = json.loads((made / "config.json").read_text(encoding="utf-8"))
    assert (config["num_attention_heads"], config["num_key_value_heads"]) == (9, 3)


def test_without_cache_and_network_the_remedy_is_named(hub: dict[str, str]) -> None:
    command = [sys.executable, "-m", "harness.model"]
    run = subprocess.run(command, check=False, cwd=ROOT, env=hub, capture_output=True, text=True, timeout=300)
    assert (run.returncode, run.stdout) == (1, "")
    assert NAME in run.stderr
    assert "--model DIR" in run.stderr
    assert "Traceback" not in run.stderr


def test_a_group_of_zero_heads_leaves_the_function_as_it_is() -> None:
    plain = tiny()
    config, weights = pad_heads(plain.config, plain.state_dict())
    wider = LlamaForCausalLM(config)
    wider.load_state_dict(weights)
    assert (config.num_attention_heads, config.num_key_value_heads) == (9, 3)
    tokens = torch.arange(20).reshape(1, -1)
    with torch.inference_mode():
        assert torch.allclose(wider(tokens).logits, plain(tokens).logits, atol=1e-6)
