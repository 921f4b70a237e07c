"""An engine as the frameworks hold it: vLLM's `AsyncLLM`, with its scheduler and its ranks in further processes.

`python -m harness.async_engine ARGUMENTS` gets vLLM's arguments as JSON. It answers each call on its input with one event.
"""

import asyncio
import json
import sys
import traceback
import uuid
from typing import Any

from prometheus_client import REGISTRY
from vllm import AsyncEngineArgs, SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.engine.async_llm import AsyncLLM

from harness.progress import Progress


class Calls:
    """A call goes to the method of its name here, or else to that of `AsyncLLM`."""

    def __init__(self, arguments: dict[str, Any]) -> None:
        self._llm = AsyncLLM.from_engine_args(AsyncEngineArgs(**arguments))
        self._outputs: dict[str, Any] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._llm, name)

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
        self._outputs[name] = await self._llm.add_request(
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
        return await self._llm.add_lora(LoRARequest(**fields))

    async def has_work(self) -> bool:
        """An open save counts as work. This question reaches no rank, so it cannot change what the test observes."""
        return await self._llm.engine_core.call_utility_async("has_work")

    async def samples(self, metric: str) -> list[tuple[dict[str, str], float]]:
        return [
            (one.labels, one.value) for family in REGISTRY.collect() for one in family.samples if one.name == metric
        ]


async def main() -> None:
    progress = Progress()
    calls = Calls(json.loads(sys.argv[1]))
    while line := await asyncio.to_thread(sys.stdin.readline):
        call = json.loads(line)
        try:
            value = await getattr(calls, call["name"])(**call["options"])
        except Exception:  # noqa: BLE001  # the test raises it
            progress.send("error", value=traceback.format_exc())
        else:
            progress.send("result", value=value)


if __name__ == "__main__":
    asyncio.run(main())
