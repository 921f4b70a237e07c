"""The requests that an engine gets. They run in the engine's process, as a class of `harness.async_engine`."""

import asyncio
import os
import pickle
from pathlib import Path

from vllm import SamplingParams
from vllm.config import KVTransferConfig
from vllm.engine.protocol import StreamingInput
from vllm.sampling_params import RequestOutputKind

from harness.async_engine import AsyncEngine
from tests.real.runner.cases import LOGS, LOSES_AN_OBJECT, NAN_TOKEN, SAVED, WRITE_BACK, tokens
from tests.real.runner.judge import of_kind, read_log
from tests.support.processes import wait_until

SCENE_LIMIT_S = 600


class Request:
    """It runs from its construction on."""

    def __init__(self, engine, name, prompt, count, priority):
        self.answer = {"hit": None, "tokens": [], "logprobs": []}
        self._progress = asyncio.Condition()
        sampling = SamplingParams(
            temperature=0, max_tokens=count, ignore_eos=True, logprobs=0, output_kind=RequestOutputKind.DELTA
        )
        self.end = asyncio.create_task(self._listen(engine.generate(prompt, sampling, name, priority=priority)))

    async def _listen(self, outputs):
        async for output in outputs:
            (new,) = output.outputs
            if self.answer["hit"] is None:
                self.answer["hit"] = output.num_cached_tokens
            self.answer["tokens"] += new.token_ids
            self.answer["logprobs"] += [
                at[token].logprob for token, at in zip(new.token_ids, new.logprobs or (), strict=True)
            ]
            async with self._progress:
                self._progress.notify_all()

    async def has_tokens(self, count):
        async with self._progress:
            await self._progress.wait_for(lambda: len(self.answer["tokens"]) >= count)


class Story(AsyncEngine):
    """Each public method here but `run` is a scene. The name of a request that must hit begins with "hit"."""

    def __init__(self, order, progress):
        flags = order["flags"]
        if has_connector():
            flags["kv_transfer_config"] = KVTransferConfig(**flags["kv_transfer_config"])
        super().__init__(flags, progress)
        self._scenes = order["scenes"]
        self._requests = {}

    async def run(self):
        if has_connector():
            Path(os.environ[LOGS], "config.pickle").write_bytes(pickle.dumps(self.llm.vllm_config))
        for scene in self._scenes:
            async with asyncio.timeout(SCENE_LIMIT_S):
                await getattr(self, scene)()
                await asyncio.gather(*(request.end for request in self._requests.values()))
        await wait_for_saves()
        return {name: request.answer for name, request in self._requests.items()}

    def _ask(self, name, prompt, count, priority=0):
        given = {"prompt_token_ids": prompt} if isinstance(prompt, list) else prompt
        self._requests[name] = request = Request(self.llm, name, given, count, priority)
        return request

    async def save(self):
        for number, prompt in enumerate(SAVED):
            await self._ask(f"save {number}", prompt, 1).end

    async def hit(self):
        """The first load finds an idle engine. The second runs beside another request's steps, and so is early."""
        await self._ask("hit on an idle engine", SAVED[1], 2).end
        await self._ask("beside a hit", tokens(10, 9), 12).has_tokens(1)
        self._ask("hit on a busy engine", SAVED[0], 2)

    async def short_hit(self):
        await self._ask("miss", tokens(12, 20), 1).end
        await wait_for_saves()
        self._ask("hit", tokens(12, 20), 2)

    async def hit_behind_a_request(self):
        """The hit waits for the blocks of a long request, and gets them as soon as vLLM has freed them."""
        await self._ask("beside the long request", tokens(10, 3), 24).has_tokens(1)
        await self._ask("long request", tokens(13, 100), 10).has_tokens(1)
        self._ask("hit behind the long request", SAVED[6], 1)

    async def write_back(self):
        """Each other prompt leaves two blocks, so together they replace the whole cache."""
        prompt = tokens(40, 70)
        await self._ask("deferred", prompt, 2).end
        await wait_for_saves()
        if has_connector():
            assert not of_kind(read_log(Path(os.environ[LOGS], "rank0.jsonl")), "job"), "the prompt was written through"
        for number in range(WRITE_BACK.few_blocks // 2):
            await self._ask(f"other {number}", tokens(41 + number, 33), 2).end
        await wait_for_saves()
        self._ask("hit after a write-back", prompt, 8)

    async def nan(self):
        """Three prompts arrive together, and the second computes NaN. Then all return to an empty cache."""
        prompts = {name: [token % NAN_TOKEN for token in tokens(name, 20)] for name in ("before", "faulty", "after")}
        prompts["faulty"][5] = NAN_TOKEN
        await asyncio.gather(*(self._ask(name, prompt, 1).end for name, prompt in prompts.items()))
        await wait_for_saves()
        assert await self.llm.reset_prefix_cache()
        for name in ("before", "after", "faulty"):
            await self._ask(f"hit {name}", prompts[name], 1).end

    async def failed_load(self):
        self._ask(LOSES_AN_OBJECT, SAVED[2], 2)

    async def preemption(self):
        """The requests outgrow the cache. Each takes at least 12 steps."""
        tokens_per_step = 1 + self.llm.vllm_config.num_speculative_tokens
        for number, prompt in enumerate([tokens(11, 61), *SAVED[3:6]]):
            self._ask(f"crowd {number}", prompt, 12 * tokens_per_step)

    async def priorities(self):
        """An urgent hit needs the blocks of requests that run."""
        slow = [self._ask(f"not urgent {number}", tokens(20 + number, 60), 24, priority=1) for number in range(3)]
        await slow[0].has_tokens(1)
        self._ask("hit that is urgent", SAVED[1], 8)

    async def pause(self):
        """vLLM takes the blocks of the running request, and empties its own cache. The reference keeps its cache."""
        await self._ask("hit before the pause", SAVED[3], 24).has_tokens(2)
        await self.llm.pause_generation(mode="keep", clear_cache=has_connector())
        self._ask("hit after the pause", SAVED[1], 2)
        await self.llm.resume_generation()

    async def streaming_input(self):
        """A session begins with a hit. A later request repeats the session, and finds it after vLLM's cache is emptied."""
        first, second, count = SAVED[0], tokens(30, 40), 4

        async def inputs():
            yield StreamingInput({"prompt_token_ids": list(first)})  # vLLM extends this list
            await session.has_tokens(count)
            yield StreamingInput({"prompt_token_ids": second})

        session = self._ask("hit of a session", inputs(), count)
        await session.end
        await wait_for_saves()
        if has_connector():
            assert await self.llm.reset_prefix_cache()
        kept = session.answer["tokens"][: count - 1]  # vLLM drops the last token before the next input
        self._ask("hit on a session's blocks", first + kept + second, 2)


def has_connector():
    return LOGS in os.environ


async def wait_for_saves():
    def is_idle():
        last = read_log(Path(os.environ[LOGS], "scheduler.jsonl"))[-1]
        return last["event"] == "state" and not last["is_busy"]

    if has_connector():
        await asyncio.to_thread(wait_until, is_idle, pause_s=0.1)
