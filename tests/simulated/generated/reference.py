"""What a request must hit. One engine without a connector, and with a large prefix cache, gets the fleet's requests.

That engine also checks the marks of its own hits, which is the control for the marks.

A request may hit less than on the reference in these cases, some of which `fleet.py` decides:

- A role, a setting or a request's option turns the save or the load off.
- In a full store, a story on a model with states or windows has written so much that its superseded states may be evicted
  (`ballast.py`).
- The second connector takes the load. If it loads within a step, kvledger stops saving and counts a fault.
- The request that would have saved the blocks was aborted, ran at the same time, ran beside a failed step, or may have
  computed on wrong KV.
- The store has failed in this story, or an engine has computed NaN.
- The two requests belong to different circles, or one of them belongs to no circle.
- Only one of the two requests has `disk: false`, or the deadlines have passed since the earlier request began.
- The conversation's customer was forgotten, or the emptied memory had its only copy. An engine needs seconds to notice that.
- With `decline_slow_loads`, the engine has counted a declined load.
- A request had another hit or other steps than on the reference. Then only those states count that vLLM has cached in both.
  Without the local prefix cache, the windows count if both requests have the same fork, and the request has no streaming
  input.
- A request was preempted. Then the state at its answer's end does not count, because vLLM may never compute that state
  again.

Five more exceptions are real losses of hits. Each has a strict expected failure in `found.toml`, which fails once the loss
is fixed:

- An engine whose ranks hold copies has not yet computed a whole block, and so has not compared these copies.
- With decode-context parallelism or after a second connector's load, a fork lies within a block of attention. The store then
  has the state at the start of that block.
- With DSpark, the token after a hit must be equal, too.
- With DSpark, a request with pictures shares no block with a request without pictures.
- A second connector keeps the blocks of an ended request. The recurrent state at the answer's end is then not saved.
"""

import dataclasses
import math
from collections import defaultdict
from collections.abc import Iterable

from vllm.v1.core.kv_cache_utils import KVCacheBlock, get_group_id

from tests.simulated.generated.client import Client
from tests.simulated.generated.inputs import make_request, start_engine, with_prefix_caching
from tests.simulated.generated.pool import Pool
from tests.simulated.generated.story import Finding, Setup, Text, Turn, is_picture
from tests.simulated.published.engine import SAMPLED_TOKEN
from tests.simulated.published.model import Model
from tests.simulated.published.shares import shares_by_layer

UNCHECKED_COPIES = "saves before the check of copies"
FORK_WITHIN_BLOCK = "a fork within a block of attention"
NEXT_TOKEN = "another token behind the hit"
FIRST_PICTURE = "a picture behind the hit"
LATE_FREE = "an answer whose blocks another connector keeps"
"""kvledger loses these kinds of hits. `found.toml` has a strict expected failure for each."""
CIRCLE_STEP = 1000
"""More than any variant of a drawn turn."""


def _shared_tokens(first: list[int], second: list[int]) -> int:
    shorter = min(len(first), len(second))
    return next((position for position in range(shorter) if first[position] != second[position]), shorter)


def _conversation(client: Client) -> tuple[int, bool, int]:
    return client.turn.salt, client.turn.stays_in_memory, client.text.prompt[0]


def _has_copies(model: Model) -> bool:
    """Whether two ranks hold the same bytes in all layers of a cache group."""
    shares = shares_by_layer(model)
    groups = [model.rank_cache.kv_cache_groups[number].kv_cache_specs for number in model.block_tokens]
    return any(layers and all(len(set(shares[name])) < model.ranks for name in layers) for layers in groups)


class Reference:
    def __init__(self, model: Model, setup: Setup) -> None:
        self._model, self._setup = model, setup
        self._engine = start_engine(with_prefix_caching(model).with_connector(None))
        self._pool = Pool(self._engine)
        self._saves_answers = setup.settings.get("save_decode_cache", False)
        self._checks_copies = setup.settings.get("store_copies_once", True) and any(map(_has_copies, model.stages))
        self._compared: set[int] = set()
        """The engines that have computed a whole block, and so could compare their ranks."""
        self._with_pictures: set[bool] = set()
        """Whether the story's requests have pictures."""
        self._has_sibling_loaded = False
        self._kept: set[bytes] = set()
        self._texts: dict[int, list[list[int]]] = defaultdict(list)
        self._answers: dict[int, list[tuple[list[int], int]]] = defaultdict(list)
        """Both by the turn's variant."""
        self._circles: dict[tuple, int] = {}
        self._lost: set[tuple[int, bool, int]] = set()
        """The conversations that the store has lost behind the engines' backs."""
        self._has_expired = False

    def forget(self) -> None:
        self._pool.overwrite_free_blocks()
        self._pool.cached.clear()
        self._has_sibling_loaded = False
        self._kept.clear()
        self._with_pictures.clear()
        self._texts.clear()
        self._answers.clear()
        self._lost.clear()
        self._has_expired = False

    def expire(self) -> None:
        """The store owes nothing any more, but the engines still have their local prefix caches."""
        with_pictures = set(self._with_pictures)
        self.forget()
        self._with_pictures, self._has_expired = with_pictures, True

    def lose(self, clients: Iterable[Client]) -> None:
        self._lost.update(map(_conversation, clients))

    def _turn(self, client: Client) -> Turn:
        """The reference never gets new weights. Instead, each circle of `account.py` has its own salts."""
        number = self._circles.setdefault((client.circle, client.turn.stays_in_memory), len(self._circles))
        return dataclasses.replace(client.turn, salt=client.turn.salt + CIRCLE_STEP * number)

    def least_hit(self, client: Client) -> int:
        """Ask before `learn` of any request that ran at the same time, because no request waits for an open save."""
        turn = self._turn(client)
        prompt = client.first.prompt
        self._with_pictures |= {is_picture(max(prompt)), is_picture(max(client.text.prompt))}
        if not self._setup.looks_up(turn.engine) or turn.options.get("load") is False or turn.skips_cache:
            return 0
        if _conversation(client) in self._lost:
            return 0
        if 0 in client.sibling_loads:  # MultiConnector takes the first offer, and not the longest
            return 0
        scheduler = self._engine.scheduler
        most = len(prompt) - (2 if scheduler.prefill_chunk_alignment > 1 else 1)
        most = min(most, self._named_tokens(prompt, turn))
        probe = make_request(self._model, turn, prompt, self._engine.hasher)
        _, own_hit, _ = scheduler.kv_cache_manager.get_computed_blocks(probe, max(0, most))
        answers = self._answers[turn.variant]
        hit = max([own_hit, *(end for text, end in answers if prompt[: len(text)] == text and end <= most)])
        if hit <= scheduler.prefix_replay_tokens:  # vLLM drops such a hit
            return 0
        return hit - max(0, self._setup.settings.get("min_load_tokens", 0) - 1)

    def _named_tokens(self, prompt: list[int], turn: Turn) -> int:
        """With DSpark, kvledger's names cover the token behind a block, although vLLM's hashes do not."""
        config = self._model.config
        if config.num_prefill_lookahead_tokens == config.num_hash_lookahead_tokens or self._setup.demands == NEXT_TOKEN:
            return len(prompt)
        if len(self._with_pictures) > 1 and self._setup.demands != FIRST_PICTURE:
            return 0  # a picture anywhere in a request changes all these names
        shared = max((_shared_tokens(prompt, text) for text in self._texts[turn.variant]), default=0)
        return shared - config.num_prefill_lookahead_tokens

    def _note_text(self, client: Client, twin: Client, first: int, last: float) -> None:
        """A text gives names only to the blocks that its request saves, and only if the store has the blocks before them."""
        if client.sibling_loads and self._model.sparse_groups:  # such a load fills only the last window or state
            return
        text, turn = twin.text.prompt + twin.text.reply, twin.turn
        if first - first % self._model.common_block_tokens <= max(0, self._named_tokens(text, turn)):
            end = min(len(text), last + self._model.config.num_prefill_lookahead_tokens)
            self._texts[turn.variant].append(text[: int(end)])

    def learn(self, client: Client, *, was_alone: bool) -> None:
        """Serves a request that the fleet has served, and keeps the blocks that the store must have now."""
        if self._owes_nothing(client):
            return
        self._has_sibling_loaded |= bool(client.sibling_loads)
        twin = self._serve(client)
        first, last = self._saved_tokens(client.turn)
        self._note_text(client, twin, first, last)
        # Where vLLM records a state depends on the request's hit, and on how steps divide its prompt.
        took_same_steps = (
            was_alone
            and not client.request.num_preemptions
            and not client.sibling_loads
            and not client.turn.streams
            and client.answer.hit_tokens == twin.answer.hit_tokens
            and self._could_find_fork(client, twin)
        )

        def is_owed(block: KVCacheBlock) -> bool:
            if not first < block.block_hash_num_tokens <= last:
                return False
            if took_same_steps or get_group_id(block.block_hash) not in self._model.sparse_groups:
                return True
            if client.request.num_preemptions and block.block_hash_num_tokens > client.turn.prompt:
                return False  # vLLM may have cached this state only while it gave the request's blocks away
            is_computed = block.block_hash_num_tokens > client.answer.hit_tokens and not any(client.sibling_loads)
            return is_computed and self._has_chosen(client, twin, block)

        for number, block in self._pool.released.items():
            if block.block_hash is None or block.block_hash in self._kept:
                continue
            if is_owed(block) and not self._is_cached_late(client.turn, block):
                self._kept.add(block.block_hash)
            else:
                self._pool.evict([number])
        if (first, last) == (0, math.inf):
            self._note_answer(client)
            self._note_local_hit(client)

    def _note_local_hit(self, client: Client) -> None:
        """A hit in the local prefix cache must be saved again under its new deadline, also its windows and states."""
        hit = client.answer.hit_tokens
        if self._has_expired and hit and not (client.answer.loaded or client.sibling_loads or client.turn.streams):
            self._answers[self._turn(client).variant].append((client.text.prompt, hit))

    def _has_chosen(self, client: Client, twin: Client, block: KVCacheBlock) -> bool:
        """Whether the client's engine, too, has chosen to keep this state or window of the reference."""
        if self._setup.caches(client.turn.engine):
            return block.block_hash in client.pool.cached
        # The engine's blocks have no hashes. But which windows vLLM caches depends only on the prompt and its fork.
        has_same_fork = twin.request.shared_prefix_boundary in (0, client.request.shared_prefix_boundary)
        return has_same_fork and not client.turn.streams

    def _is_cached_late(self, turn: Turn, block: KVCacheBlock) -> bool:
        """vLLM caches an answer's state when it frees the request, and kvledger waits only for the next schedule."""
        if not (self._setup.sibling and turn.sibling_sends) or self._setup.demands == LATE_FREE:
            return False
        return block.block_hash_num_tokens > turn.prompt and get_group_id(block.block_hash) in self._model.state_groups

    def _owes_nothing(self, client: Client) -> bool:
        if _conversation(client) in self._lost:
            return True
        if client.was_cut_off:  # how far the request came depends on timing
            return True
        if client.circle is None or client.answer.wrong or client.keeps_dropped_token:
            return True
        # vLLM may compute a failed step again while its save is still open, and no request waits for an open save.
        return client.engine.recoveries > 0 or self._precedes_check_of_copies(client)

    def _precedes_check_of_copies(self, client: Client) -> bool:
        """A new engine drops the saves of groups with copies until it has compared a block that its ranks have computed."""
        turn, block = client.turn, self._model.common_block_tokens
        if turn.prompt // block > client.answer.hit_tokens // block and not client.sibling_loads:
            self._compared.add(turn.engine)
        return self.awaits_check_of_copies(turn.engine) and self._setup.demands != UNCHECKED_COPIES

    def awaits_check_of_copies(self, engine: int) -> bool:
        return self._checks_copies and engine not in self._compared

    def _serve(self, client: Client) -> Client:
        turn = self._turn(client)
        text = client.text
        plain = Turn(answer=turn.answer, stop_token=turn.stop_token, accepts=turn.accepts)
        plain = dataclasses.replace(plain, adapter=turn.adapter, salt=turn.salt, skips_cache=turn.skips_cache)
        if not self._saves_answers:
            plain, text = dataclasses.replace(plain, answer=1, stop_token=False), Text(text.prompt, [SAMPLED_TOKEN])
        twin = Client(plain, text, self._engine, self._pool)
        self._engine.run()
        if twin.answer.wrong:
            raise Finding("the control fails", f"vLLM without a connector hit wrong marks: {twin.answer.wrong[0]}")
        return twin

    def _saved_tokens(self, turn: Turn) -> tuple[int, float]:
        """Between which positions the role and the request's options let blocks end that are saved."""
        first = turn.prompt if self._setup.roles[turn.engine] == "kv_consumer" else 0
        if turn.options.get("store") is False:
            return first, 0
        if (most := turn.options.get("max_store_tokens")) is not None:
            return first, most - most % self._model.common_block_tokens
        return first, math.inf

    def _could_find_fork(self, client: Client, twin: Client) -> bool:
        """vLLM records one fork for each request. The fleet needs a lookup for that, and may know of a later fork."""
        options = client.turn.options
        looks_up = self._setup.looks_up(client.turn.engine) and options.get("load") is not False
        own, best = client.request.shared_prefix_boundary, twin.request.shared_prefix_boundary
        # A lookup finds forks only at whole blocks of attention. With DCP, vLLM also has states within such a block.
        # vLLM also finds a fork at a prompt's end, but the store lacks that end if the second connector has loaded the prompt.
        has_inner_forks = self._setup.deployment.context_ranks > 1 or self._has_sibling_loaded
        is_within_block = has_inner_forks and 0 < best - own < self._model.common_block_tokens
        is_within_block &= self._setup.demands != FORK_WITHIN_BLOCK
        return looks_up and own <= best and not is_within_block and "shared_prefix_tokens" not in options

    def _note_answer(self, client: Client) -> None:
        """vLLM keeps no sliding window at an answer's last whole block, but `save_decode_cache` promises that hit."""
        if not self._saves_answers or self._model.state_groups or client.request.num_preemptions:
            return
        text = client.text.prompt + client.text.reply
        end = len(text) - 1  # no step computes the last token
        end -= end % self._model.common_block_tokens
        if end > client.turn.prompt:
            self._answers[self._turn(client).variant].append((text, end))
