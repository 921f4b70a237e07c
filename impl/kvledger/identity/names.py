"""The name of a block. `keys.py` makes the keys of the block's objects from it.

A name is vLLM's hash of the block, with four additions: the content of the request's adapter, the next tokens if a draft model
reads them, the request's label (`labels.py`), and the number of the cache group if the model has several groups.
"""

import hashlib
from collections.abc import Callable, Sequence
from operator import methodcaller
from typing import TYPE_CHECKING

from kvledger.cache.block_order import Woven
from kvledger.cache.groups import GroupPlan, Piece
from kvledger.cache.mapped import Mapped
from kvledger.identity.adapters import Adapters
from kvledger.identity.media import Media
from kvledger.identity.unhashed import is_unshared
from kvledger.keys import mark
from kvledger.labels import NO_LABEL, Label

if TYPE_CHECKING:
    from vllm.v1.request import Request

NameOf = Callable[[Piece], bytes]


def with_next_tokens(hashes: Sequence[bytes], request: "Request", step: int, ahead: int) -> Sequence[bytes]:
    """`hashes` of a request's tokens, one for each `step` of them, each with the `ahead` tokens behind it.

    As many as there are tokens for. What these tokens stand for beside their numbers (images, embeddings) is mixed in.
    """
    is_plain = not request.mm_features and request.prompt_embeds is None

    def name(index: int) -> bytes:
        end = (index + 1) * step
        numbers = b"".join([token.to_bytes(4, "little") for token in request.all_token_ids[end : end + ahead]])
        if is_plain:
            return hashes[index] + numbers
        from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys

        keys, _ = generate_block_hash_extra_keys(request, end, end + ahead, 0)
        return hashes[index] + numbers + hashlib.sha256(repr(keys).encode()).digest()[:8]

    return Mapped(name, range(min(len(hashes), (request.num_tokens - ahead) // step)))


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


def piece_names(plan: GroupPlan, hashes: Sequence[bytes], ahead: Sequence[bytes] | None = None) -> NameOf:
    """Like `group_names`, for single pieces. A partly filled block is named by the last hash that it covers."""

    def name_of(piece: Piece) -> bytes:
        source = ahead if ahead is not None and piece.group.reads_ahead else hashes
        block_hash = source[piece.end // plan.hash_block_size - 1]
        return block_hash + mark(piece.group.index) if len(plan.groups) > 1 else block_hash

    return name_of


class BlockNames:
    """What the blocks of requests are called in the store. Without `media`, the names that callers give to media are trusted."""

    def __init__(
        self,
        plan: GroupPlan,
        adapters: Adapters,
        media: Media | None = None,
        label_of: Callable[["Request"], Label] = lambda _: NO_LABEL,
    ) -> None:
        self.are_withheld = False
        """No block has a name, because nothing tells what the model does with a request."""
        self._plan = plan
        self._adapters = adapters
        self._media = media
        self._label_of = label_of
        self._hashes_are_names = not plan.ahead and [g.block_size for g in plan.groups] == [plan.hash_block_size]

    def note(self, request: "Request") -> None:
        """vLLM may cache the request's media from now on, even if the request neither saves nor loads."""
        if self._media is not None and request.mm_features:
            self._media.note(request)

    def hashes(self, request: "Request") -> Sequence[bytes] | None:
        """vLLM's hashes, with the adapter's content; None if the request's blocks must not be shared."""
        if self.are_withheld or (self._media is not None and not self._media.named_by_content(request)):
            return None
        salt = self._adapters.salt(request.lora_request)
        if salt is None or is_unshared(request) or (salt and self._adapters.may_mix_media(request)):
            return None
        hashes: Sequence[bytes] = request.block_hashes
        if request.resumable:  # vLLM empties and refills a session's list, while the lookup thread may be reading it
            hashes = list(hashes)
        return Mapped(lambda block_hash: hashlib.sha256(salt + block_hash).digest(), hashes) if salt else hashes

    def of_pieces(self, request: "Request") -> NameOf | None:
        """Names the request's pieces; None if the request's blocks must not be shared."""
        hashes = self.hashes(request)
        if hashes is None:
            return None
        return piece_names(self._plan, self.labelled(request, hashes), self._ahead(request, hashes))

    def of(self, request: "Request") -> Sequence[bytes] | None:
        """One name per complete block that has a hash; None if the request's blocks must not be shared."""
        hashes = self.hashes(request)
        if hashes is None:
            return None
        labelled = self.labelled(request, hashes)
        return labelled if self._hashes_are_names else group_names(self._plan, labelled, self._ahead(request, hashes))

    def labelled(self, request: "Request", hashes: Sequence[bytes]) -> Sequence[bytes]:
        """These hashes, each with the request's label behind it."""
        label = self._label_of(request)
        return hashes if label == NO_LABEL else Mapped(methodcaller("__add__", label.suffix), hashes)

    def _ahead(self, request: "Request", hashes: Sequence[bytes]) -> Sequence[bytes] | None:
        plan = self._plan
        if not plan.ahead:
            return None
        return self.labelled(request, with_next_tokens(hashes, request, plan.hash_block_size, plan.ahead))


def named_tokens(plan: GroupPlan, request: "Request") -> int:
    """How many of the request's tokens have names. A name needs a hash, and the next tokens that a draft model reads."""
    hashed = len(request.block_hashes) * plan.hash_block_size
    return max(0, min(hashed, int(request.num_tokens) - plan.ahead))


def final_tokens(plan: GroupPlan, request: "Request", computed: int) -> int:
    """Of so many computed tokens, the leading tokens that have names and whose KV no step writes again.

    Draft tokens have no names. A draft model with several modules may compute the last tokens again.
    """
    final = computed - max(0, plan.ahead - 1)
    return max(0, min(final, named_tokens(plan, request)))
