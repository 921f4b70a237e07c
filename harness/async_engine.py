"""vLLM's `AsyncLLM` in a child process: ``python -m harness.async_engine ORDER.json RESULT.json``.

The scheduler and the ranks run in further processes, as they do under `vllm serve` and in RL frameworks. The program is
started and extended like `harness.engine`. Here the base class is `AsyncEngine`, and its commands are coroutines.
"""

import asyncio
import json
import pkgutil
import sys
import traceback
import uuid
from typing import Any

from prometheus_client import REGISTRY
from vllm import AsyncEngineArgs, SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.engine.async_llm import AsyncLLM

from harness.progress import Progress, child_main


class AsyncEngine:
    """An `AsyncLLM`, and the commands that a parent can send to it. Each coroutine of `AsyncLLM` is a command, too."""

    def __init__(self, arguments: dict[str, Any], progress: Progress) -> None:
        self.llm = AsyncLLM.from_engine_args(AsyncEngineArgs(**arguments))
        self.progress = progress
        self._outputs: dict[str, Any] = {}

    async def run(self) -> dict[str, Any]:
        """Answers each command on the input with one event, until the input ends."""
        while line := await asyncio.to_thread(sys.stdin.readline):
            call = json.loads(line)
            owner = self if hasattr(self, call["name"]) else self.llm
            try:
                value = await getattr(owner, call["name"])(**call["options"])
            except Exception:  # noqa: BLE001  # the parent raises it
                self.progress.send("error", value=traceback.format_exc())
            else:
                self.progress.send("result", value=value)
        return {}

    async def send(
        self,
        prompt: list[int],
        tokens: int,
        salt: str | None = None,
        adapter: dict[str, Any] | None = None,
    ) -> str:
        """Returns the request's name. The request reaches the scheduler before any later call."""
        name = uuid.uuid4().hex
        params = SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True, logprobs=0, detokenize=False)
        salted = {"cache_salt": salt} if salt else {}
        lora = LoRARequest(**adapter) if adapter else None
        self._outputs[name] = await self.llm.add_request(
            name, {"prompt_token_ids": prompt, **salted}, params, lora_request=lora
        )
        return name

    async def answer(self, request: str, tokens: int) -> dict[str, Any]:
        """Waits until the request has so many tokens, or has ended."""
        while True:
            output = await self._outputs[request].get()
            (text,) = output.outputs
            if output.finished or len(text.token_ids) >= tokens:
                logprobs = [place[token].logprob for token, place in zip(text.token_ids, text.logprobs, strict=True)]
                return {"tokens": list(text.token_ids), "logprobs": logprobs, "hit": output.num_cached_tokens}

    async def add_lora(self, **fields: Any) -> bool:
        return bool(await self.llm.add_lora(LoRARequest(**fields)))

    async def has_work(self) -> bool:
        """An open save counts as work. This question reaches no rank, so it cannot change what a test observes."""
        return bool(await self.llm.engine_core.call_utility_async("has_work"))

    async def samples(self, metric: str) -> list[tuple[dict[str, str], float]]:
        return [
            (one.labels, one.value) for family in REGISTRY.collect() for one in family.samples if one.name == metric
        ]


async def main(order: dict[str, Any], progress: Progress) -> dict[str, Any]:
    kind: type[AsyncEngine] = pkgutil.resolve_name(order.pop("class")) if "class" in order else AsyncEngine
    engine = kind(order, progress)
    try:
        return await engine.run()
    finally:
        engine.llm.shutdown()


if __name__ == "__main__":
    child_main(lambda order, progress: asyncio.run(main(order, progress)))
