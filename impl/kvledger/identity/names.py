"""The name of a block. `keys.py` makes the keys of the block's objects from it.

A name is vLLM's hash of the block, with three additions: the content of the request's adapter, the next tokens if a draft model
reads them, and the number of the cache group if the model has several groups.
"""

import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, overload

from kvledger.cache.block_order import Woven
from kvledger.cache.groups import GroupPlan
from kvledger.identity.adapters import Adapters
from kvledger.identity.media import Media
from kvledger.identity.unhashed import is_unshared
from kvledger.keys import mark

if TYPE_CHECKING:
    from vllm.v1.request import Request


class Salted(Sequence[bytes]):
    """`hashes` with `salt` mixed in, each when it is asked for: a request has many, a step needs few."""

    def __init__(self, hashes: Sequence[bytes], salt: bytes) -> None:
        self._hashes = hashes
        self._salt = salt

    def __len__(self) -> int:
        return len(self._hashes)

    @overload
    def __getitem__(self, index: int) -> bytes: ...

    @overload
    def __getitem__(self, index: slice) -> list[bytes]: ...

    def __getitem__(self, index: int | slice) -> bytes | list[bytes]:
        if isinstance(index, slice):
            return [self._mixed(h) for h in self._hashes[index]]
        return self._mixed(self._hashes[index])

    def _mixed(self, block_hash: bytes) -> bytes:
        return hashlib.sha256(self._salt + block_hash).digest()


class WithNextTokens(Sequence[bytes]):
    """`hashes` of a request's tokens, one for each `step` of them, each with the `ahead` tokens behind it.

    As many as there are tokens for. What these tokens stand for beside their numbers (images, embeddings) is mixed in.
    """

    def __init__(self, hashes: Sequence[bytes], request: "Request", step: int, ahead: int) -> None:
        self._hashes = hashes
        self._request = request
        self._step = step
        self._ahead = ahead
        self._plain = not request.mm_features and request.prompt_embeds is None
        self._length: int = max(0, min(len(hashes), (request.num_tokens - ahead) // step))

    def __len__(self) -> int:
        return self._length

    @overload
    def __getitem__(self, index: int) -> bytes: ...

    @overload
    def __getitem__(self, index: slice) -> list[bytes]: ...

    def __getitem__(self, index: int | slice) -> bytes | list[bytes]:
        wanted = range(self._length)[index]
        if isinstance(wanted, int):
            return self._hashes[wanted] + self._behind((wanted + 1) * self._step)
        return [
            h + self._behind((i + 1) * self._step)
            for i, h in zip(wanted, self._hashes[wanted.start : wanted.stop : wanted.step], strict=True)
        ]

    def _behind(self, end: int) -> bytes:
        tokens: list[int] = self._request.all_token_ids[end : end + self._ahead]
        numbers = b"".join([token.to_bytes(4, "little") for token in tokens])
        if self._plain:
            return numbers
        from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys

        keys, _ = generate_block_hash_extra_keys(self._request, end, end + self._ahead, 0)
        return numbers + hashlib.sha256(repr(keys).encode()).digest()[:8]


def group_names(plan: GroupPlan, hashes: Sequence[bytes], ahead: Sequence[bytes] | None = None) -> Sequence[bytes]:
    """Names of a request's blocks, given vLLM's hashes of its tokens; `ahead`: the same for groups that read ahead."""
    steps = [group.block_size // plan.hash_block_size for group in plan.groups]
    sources = [ahead if ahead is not None and group.reads_ahead else hashes for group in plan.groups]
    if steps == [1]:
        return sources[0]
    marks = [mark(group.index) if len(steps) > 1 else b"" for group in plan.groups]

    def run(group: int, start: int, stop: int) -> list[bytes]:
        step = steps[group]
        return [h + marks[group] for h in sources[group][(start + 1) * step - 1 : stop * step : step]]

    return Woven(plan.order, plan.count(min(map(len, sources)) * plan.hash_block_size), run)


def tail_names(plan: GroupPlan, hashes: Sequence[bytes], tokens: int) -> list[bytes]:
    """Names of the partly filled block of each group, for a prompt that ends after so many tokens."""
    return [hashes[tokens // plan.hash_block_size - 1] + mark(group.index) for group in plan.groups]


class BlockNames:
    """What the blocks of requests are called in the store. Without `media`, the names that callers give to media are trusted."""

    def __init__(self, plan: GroupPlan, adapters: Adapters, media: Media | None = None) -> None:
        self._plan = plan
        self._adapters = adapters
        self._media = media
        self._hashes_are_names = not plan.ahead and [g.block_size for g in plan.groups] == [plan.hash_block_size]

    def note(self, request: "Request") -> None:
        """vLLM may cache the request's media from now on, even if the request neither stores nor loads."""
        if self._media is not None and request.mm_features:
            self._media.note(request)

    def hashes(self, request: "Request") -> Sequence[bytes] | None:
        """vLLM's hashes, with the adapter's content; None if the request's blocks must not be shared."""
        if self._media is not None and not self._media.named_by_content(request):
            return None
        salt = self._adapters.salt(request.lora_request)
        if salt is None or is_unshared(request) or (salt and self._adapters.may_mix_media(request)):
            return None
        return Salted(request.block_hashes, salt) if salt else request.block_hashes

    def of_tail(self, request: "Request", tokens: int) -> Sequence[bytes]:
        """Those of the blocks that so many tokens begin; none if they must not be shared."""
        hashes = self.hashes(request)
        return () if hashes is None else tail_names(self._plan, hashes, tokens)

    def of(self, request: "Request") -> Sequence[bytes] | None:
        """One name per complete block that has a hash; None if the request's blocks must not be shared."""
        hashes = self.hashes(request)
        if hashes is None or self._hashes_are_names:
            return hashes
        if not self._plan.ahead:
            return group_names(self._plan, hashes)
        return group_names(
            self._plan, hashes, WithNextTokens(hashes, request, self._plan.hash_block_size, self._plan.ahead)
        )
