"""Prompts for a real engine, and the time to their first token."""

import json
import random
import time
from typing import Any

import requests

from bench.peers.answers import Answer
from bench.peers.model import VOCABULARY
from harness.serving import ANSWER_TIMEOUT_S, NAME, Served


def random_prompt(seed: int, tokens: int) -> list[int]:
    """One more token follows the full blocks, because vLLM always computes the last token."""
    return random.Random(seed).choices(range(3, VOCABULARY), k=tokens + 1)


def first_token(served: Served, prompt: list[int]) -> Answer:
    """The client's time to encode the prompt does not count."""
    body: dict[str, Any] = {
        "model": NAME,
        "prompt": prompt,
        "max_tokens": 1,
        "temperature": 0,
        "logprobs": 0,
        "return_tokens_as_token_ids": True,
    }
    request = requests.Request("POST", f"{served.url}/v1/completions", json=body).prepare()
    with requests.Session() as session:
        begin = time.perf_counter()
        response = session.send(request, timeout=ANSWER_TIMEOUT_S, proxies={})
        ms = 1000 * (time.perf_counter() - begin)
    response.raise_for_status()
    reply = json.loads(response.text)
    logprobs = reply["choices"][0]["logprobs"]
    details = reply["usage"].get("prompt_tokens_details") or {}
    hit_share = details.get("cached_tokens", 0) / (len(prompt) - 1)
    return Answer(ms, logprobs["tokens"][0], logprobs["token_logprobs"][0], hit_share)


def hit_ms(served: Served, prompt: list[int], computed: Answer) -> float:
    """Raises RuntimeError unless the whole prompt hits, and gets the answer that was computed."""
    answer = first_token(served, prompt)
    if answer.hit_share != 1 or not answer.equals(computed):
        raise RuntimeError(f"{served.log.parent.name}: a hit gave {answer}, and computing gave {computed}")
    return answer.ms
