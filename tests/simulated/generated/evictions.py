"""The known misses that `kvledger explain` calls evictions, although the store has evicted nothing.

Each rule looks at two requests with a common prefix. `found.toml` has a strict expected failure for each rule's name.

`explain` calls a block evicted if its save has failed, was refused, or was deferred by write-back, and the test accepts
that. The same holds for a block that is missed because of unchecked copies or DSpark (`reference.py`). Three more misses
count as evicted by mistake:

- A window or state was never saved, because a prompt forks within the last block or the answer of an earlier request, or
  continues a disturbed request.
- A request misses a save that may still be open, because the engines have not been idle since that save's request.
- A decode engine with `save_decode_cache` has served a prompt that no prefill engine has saved.
"""

import itertools
import os
from collections.abc import Sequence

from kvledger.scheduler.request_log.format import FINE_TOKENS, WINDOW
from tests.simulated.generated.client import Client
from tests.simulated.generated.reference import FIRST_PICTURE, NEXT_TOKEN, UNCHECKED_COPIES
from tests.simulated.generated.story import Setup, is_picture

UNSAVED_STATE = "an unsaved state counts as evicted"
OPEN_SAVE = "an open save counts as evicted"
DECODE_PROMPT = "a decode engine's prompt counts as evicted"


def _shared_tokens(earlier: Client, later: Client) -> int:
    prompt, reply = earlier.text
    return len(os.path.commonprefix([prompt + reply, later.text.prompt]))  # noqa: RUF071 - these are tokens


class _Pair:
    """The requests `clients[first]` and `clients[second]`, in the order of their arrival."""

    def __init__(self, setup: Setup, clients: Sequence[Client], first: int, second: int) -> None:
        self._setup = setup
        self._earlier, self._later = clients[first], clients[second]
        self._model = self._earlier.engine.model
        self._shared = _shared_tokens(self._earlier, self._later)
        idle_starts = [number for number in range(first + 1) if clients[number].turn.starts == "idle"]
        self._settled = clients[: max(idle_starts, default=0)]
        """The requests whose saves were over when the earlier request arrived."""
        self._was_idle_between = any(client.turn.starts == "idle" for client in clients[first + 1 : second + 1])

    def known_misses(self) -> set[str]:
        applies = {UNSAVED_STATE: self._may_lack_state()}
        if self._has_missed():
            applies[OPEN_SAVE] = not self._was_idle_between
            applies[DECODE_PROMPT] = self._lacks_prefill_engine()
            applies[UNCHECKED_COPIES] = self._earlier.may_precede_check_of_copies and bool(self._earlier.sibling_loads)
            applies[NEXT_TOKEN] = self._has_other_next_token()
            applies[FIRST_PICTURE] = self._has_first_picture()
        return {name for name in applies if applies[name]}

    @property
    def _hit_unit(self) -> int:
        return self._model.hash_tokens if "prefix_match_unit" in self._setup.flags else self._model.common_block_tokens

    def _has_missed(self) -> bool:
        hit = self._later.answer.hit_tokens
        if hit is None or self._earlier.turn.variant != self._later.turn.variant:
            return False
        return hit < self._shared - self._shared % self._hit_unit

    def _may_lack_state(self) -> bool:
        """The later request forks near the earlier request's end, or continues a disturbed request."""
        model, earlier, shared = self._model, self._earlier, self._shared
        prompt, reply = earlier.text
        near = model.common_block_tokens + FINE_TOKENS + WINDOW
        if not model.sparse_groups or shared <= max(0, len(prompt) - near):
            return False
        forks = shared not in (len(prompt), len(prompt + reply)) and shared >= len(prompt) - model.common_block_tokens
        has_sibling = earlier.turn.sibling or earlier.turn.sibling_sends
        return bool(forks or has_sibling or earlier.was_cut_off or earlier.request.num_preemptions)

    def _lacks_prefill_engine(self) -> bool:
        """A decode engine that saves answers relies on a prefill engine for the prompt. Its record does not say so."""
        roles = self._setup.roles
        if roles[self._earlier.turn.engine] != "kv_consumer" or not self._setup.settings.get("save_decode_cache"):
            return False
        needed = min(self._shared, self._earlier.turn.prompt)
        return not any(
            roles[client.turn.engine] != "kv_consumer" and self._saves(client, needed) for client in self._settled
        )

    def _saves(self, client: Client, tokens: int) -> bool:
        """Whether the request's prompt begins with so many tokens of the earlier request, and may be saved."""
        if client.was_cut_off or client.turn.options.keys() & {"store", "max_store_tokens"}:
            return False
        return client.turn.variant == self._earlier.turn.variant and _shared_tokens(self._earlier, client) >= tokens

    @property
    def _names_read_ahead(self) -> bool:
        config = self._model.config
        return bool(config.num_prefill_lookahead_tokens != config.num_hash_lookahead_tokens)

    def _has_other_next_token(self) -> bool:
        return (
            self._names_read_ahead and self._shared % self._hit_unit < self._model.config.num_prefill_lookahead_tokens
        )

    def _has_first_picture(self) -> bool:
        prompts = [text.prompt for client in (self._earlier, self._later) for text in (client.first, client.text)]
        return self._names_read_ahead and len({is_picture(max(prompt)) for prompt in prompts}) > 1


def has_known_miss(setup: Setup, clients: Sequence[Client]) -> bool:
    pairs = itertools.combinations(range(len(clients)), 2)
    return any(_Pair(setup, clients, *pair).known_misses() - {setup.demands} for pair in pairs)
