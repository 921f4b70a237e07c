"""A tiny model that reads pictures, and prompts for it."""

from pathlib import Path
from typing import Any

from PIL import Image

PICTURE = 1
"""The token that stands for a picture. It becomes 19 tokens."""


def make_idefics(folder: Path) -> Path:
    """Idefics 3 with random weights, a tokenizer and a processor. This family needs no torchvision."""
    import torch
    import transformers as hf
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = ["<unk>", "<image>", *(f"w{number}" for number in range(200))]
    inner = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token=words[0]))
    inner.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    inner.add_special_tokens(["<image>", "<global-img>"])
    edge = {"longest_edge": 32}
    pixels = hf.Idefics3ImageProcessor(size=edge, max_image_size=edge)
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=inner, unk_token=words[0])
    hf.Idefics3Processor(pixels, tokenizer, image_seq_len=16).save_pretrained(folder)
    small = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = hf.Idefics3Config(
        vision_config=small | {"image_size": 32, "patch_size": 4, "initializer_range": 0.2},
        text_config=hf.LlamaConfig(**small, vocab_size=256, initializer_range=0.2),
        image_token_id=PICTURE,
        pad_token_id=0,
    )
    torch.manual_seed(0)
    hf.Idefics3ForConditionalGeneration(config).save_pretrained(folder)
    return folder


def prompt(*colors: str, names: list[str | None] | None = None, words: int = 1, **more: Any) -> dict[str, Any]:
    """One picture of each color, then some words."""
    return {
        "prompt_token_ids": [PICTURE] * len(colors) + list(range(100, 100 + words)),
        "multi_modal_data": {"image": [Image.new("RGB", (32, 32), color) for color in colors]},
        "multi_modal_uuids": names and {"image": names},
        **more,
    }
