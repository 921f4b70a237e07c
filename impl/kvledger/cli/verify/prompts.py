"""The prompts of the check. Their lengths follow from the running engine, so that hits cross its blocks, windows and states."""

import random
from dataclasses import dataclass

ANSWER_TOKENS = 8
SHORTEST_HIT = 32
"""A shorter hit would leave little but the repeated tokens in a prompt."""
LONGEST_STEP = 32768
"""A prompt crosses larger steps only by chance: its computation would take minutes."""
TAIL_TOKENS = 3
"""Tokens behind a hit. With so few, the answer depends on the loaded state, and not on what the engine computes after it."""
REPEATED_TOKENS = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """What a running engine says about its cache."""

    block: int
    """After each multiple of so many tokens, every cache group ends a block."""
    hit_unit: int
    """vLLM's own hits are multiples of so many tokens. This is less than `block` if they can end within a block."""
    windows: list[int]
    """The tokens of each sliding window, and of each chunk of chunked attention."""
    has_state: bool
    has_draft: bool
    replay_tokens: int
    """vLLM runs so many tokens at the end of a hit through the model again."""
    max_model_len: int
    step_tokens: int
    vocabulary: int
    block_bytes: int
    """The most bytes that `block` tokens take in the store."""

    def describe(self) -> str:
        parts = [f"blocks of {self.block} tokens", *(f"a window of {window} tokens" for window in self.windows)]
        if self.has_state:
            parts.append("recurrent state")
        return ", ".join([*parts, f"at most {self.max_model_len} tokens in a request"])

    def bytes_of(self, tokens: int) -> int:
        """The most bytes that a request with a prompt of so many tokens saves."""
        return _blocks_for(tokens + ANSWER_TOKENS, self.block) * self.block_bytes


def _blocks_for(tokens: int, block: int) -> int:
    return -(-tokens // block)


def lengths(shape: Shape, room_bytes: int | None) -> dict[str, int]:
    """The length of each prompt, by its name. Empty if no request of this engine is long enough for a hit.

    With windows and states vLLM keeps only the end of a prompt, so each length that matters needs a prompt of its own.
    `room_bytes` shortens only the longest prompt, which shows the time that a hit saves.
    """
    block, tail = shape.block, min(TAIL_TOKENS, shape.hit_unit)
    most = (shape.max_model_len - ANSWER_TOKENS - tail) // block
    # With a draft model, vLLM may compute the last block of a hit again.
    dropped = 1 if shape.has_draft else 0
    if most <= dropped:
        return {}
    fewest = _blocks_for(SHORTEST_HIT + shape.replay_tokens, block) + dropped
    wanted = {"shortest hit": fewest, "several blocks": fewest + 2}
    for window in shape.windows:
        if window < shape.max_model_len:
            wanted[f"beyond the window of {window}"] = _blocks_for(window, block) + 2 + dropped
    long = _blocks_for(min(shape.step_tokens, LONGEST_STEP), block) + 1 + dropped
    if room_bytes is not None:
        long = min(long, room_bytes // shape.block_bytes - _blocks_for(tail + ANSWER_TOKENS, block))
    if long > fewest + 2:
        wanted["long"] = long
    found = {name: min(blocks, most) * block + tail for name, blocks in wanted.items()}
    # Whole blocks leave vLLM the longest tail to compute, because it never takes the last token from a cache.
    # A hit of vLLM's own that ends within a block could be longer than the store's, and the two would not be comparable.
    if shape.hit_unit == block and most > fewest:
        found["ends with a block"] = (fewest + 1) * block
    first_names = {length: name for name, length in reversed(found.items())}
    return {first_names[length]: length for length in sorted(first_names)}


def conversation(shape: Shape) -> list[int]:
    """The lengths of three turns, of which each adds a block. Empty if the engine's requests are too short for that."""
    tail = min(TAIL_TOKENS, shape.hit_unit)
    first = _blocks_for(SHORTEST_HIT + shape.replay_tokens, shape.block) + shape.has_draft
    turns = [(first + turn) * shape.block + tail for turn in range(3)]
    return turns if turns[-1] + ANSWER_TOKENS <= shape.max_model_len else []


def make_prompt(length: int, shape: Shape, seed: int) -> list[int]:
    """Random tokens, so that no tokenizer is needed, and no two prompts share a block.

    The end repeats the beginning. A trained model then goes on copying, so its answer depends on the first block, too.
    """
    chance = random.Random(seed)
    # Special tokens, such as those that stand for a picture, are at the two ends of a vocabulary.
    ordinary = range(shape.vocabulary // 20, shape.vocabulary // 2)
    tokens = chance.choices(ordinary, k=length)
    repeated = min(REPEATED_TOKENS, length // 4)
    tokens[length - repeated :] = tokens[1 : repeated + 1]
    return tokens


def with_other_prefix(prompt: list[int], hit: int, shape: Shape) -> list[int]:
    """The prompt with other tokens in place of its first `hit` tokens. Its answer shows what wrong KV would do."""
    other = make_prompt(len(prompt), shape, seed=hash(tuple(prompt)))
    return other[:hit] + prompt[hit:]
