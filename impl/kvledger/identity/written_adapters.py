"""Adapters that a trainer has written into the ranks. Their digest in the ranks names them, and no file does.

A number (`lora_int_id`) was written if its digest differs from the digest that it had when it got its name. A digest holds only
while the ranks keep the adapter in its slot, because vLLM would load it again from the request's path.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from kvledger.identity.rank_weights import AdapterDigests
from kvledger.identity.ranks import Ranks

if TYPE_CHECKING:
    from vllm.lora.request import LoRARequest

logger = logging.getLogger(__name__)

Held = Mapping[int, AdapterDigests | None]


class Written(NamedTuple):
    paths: set[str]
    """The paths whose blocks the caller must outdate."""
    is_update: bool
    """An adapter has provably got new weights since `expect_write`."""


class WrittenAdapters:
    """Without `ranks`, no adapter counts as written. `slots` is `max_loras`. One thread."""

    def __init__(self, ranks: Ranks | None = None, slots: int = 1) -> None:
        self._ranks = ranks
        self._slots = slots
        self._when_named: dict[int, AdapterDigests | None] = {}
        self._expects_write = False
        self._before: Held | None = None
        """The reading of `expect_write`."""
        self._is_blind = False
        self._digests: dict[int, str | None] = {}
        """The written numbers. None: no digest covers the whole adapter, or the ranks may hold another adapter by now."""
        self._numbers: set[int] = set()
        """The numbers that compete for the slots."""
        self._paths: defaultdict[int, set[str]] = defaultdict(set)
        """The paths of each number's requests."""
        self._outdated: set[str] = set()
        self._salts: dict[str, bytes | None] = {}
        """By path, since its last write. vLLM's cache goes by the path, so a path with two salts has mixed blocks."""

    def loaded(self, loras: Iterable["LoRARequest"]) -> None:
        """vLLM has loaded these adapters from their files.

        A program that has the engine in its process may overwrite them at any time, so they are read at once.
        """
        if self._ranks is None or not self._ranks.is_in_process or self._expects_write:
            return
        if numbers := {
            lora.lora_int_id for lora in loras if lora.load_inplace or lora.lora_int_id not in self._when_named
        }:
            self._when_named |= self._ranks.read_adapters(numbers) or {}

    def expect_write(self) -> None:
        if self._ranks is None or self._expects_write:
            return
        self._expects_write = True
        self._before = None if self._is_blind else self._ranks.read_adapters()
        if self._before is None or not self._ranks.is_in_process:  # a server's adapters change only through calls
            self._when_named = dict(self._before or {})

    def compare(self, in_use: Iterable[tuple[int, bool]]) -> Written | None:
        """None if no adapter was written. `in_use` has arguments for `may_load`."""
        if self._ranks is None or not self._expects_write:
            return None
        self._expects_write = False
        changed = set(self._paths) if self._is_blind else set()
        held = self._ranks.read_adapters()
        self._is_blind = held is None
        if held is None:
            return None
        written = {
            number: digests.whole if digests and self._ranks.are_readable else None
            for number, digests in _differing(held, self._when_named).items()
        }
        is_update = self._before is not None and any(_differing(held, self._before).values())
        self._when_named = dict(held)
        changed.update(written, self._digests.keys() - held.keys())
        self._digests = {number: digest for number, digest in self._digests.items() if number in held} | written
        self._numbers = set(held)
        for number, in_place in in_use:
            self.may_load(number, in_place=in_place)
        paths = {path for number in changed for path in self._paths.get(number, ())}
        self._outdated |= paths
        for path in paths:
            self._salts.pop(path, None)
        return Written(paths, is_update) if changed else None

    def may_load(self, number: int, *, in_place: bool) -> None:
        """A request or `add_lora` makes the ranks read files, if they lack the number, or in any case with `in_place`."""
        if not self._digests:
            return
        self._numbers.add(number)
        if len(self._numbers) > self._slots:
            self._give_up(
                self._digests, f"the engine has more adapters than slots; raise --max-loras from {self._slots}"
            )
        elif in_place:
            self._give_up([number], "its requests have load_inplace; give that option only to add_lora")

    def removed(self, number: int) -> None:
        """Forget what the ranks have held under this number. An adapter that `compare` finds there counts as written."""
        self._digests.pop(number, None)
        self._numbers.discard(number)
        self._when_named.pop(number, None)

    def may_be_removed(self) -> None:
        self._give_up(self._digests, "add_lora or remove_lora has failed")

    def _give_up(self, numbers: Iterable[int], why: str) -> None:
        for number in filter(self._digests.get, numbers):
            self._digests[number] = None
            logger.warning("kvledger: adapter %d bypasses the store until it is written again, because %s", number, why)

    def has(self, lora: "LoRARequest | None") -> bool:
        """Whether the adapter's path has stood for a written adapter. Other connectors know it only by that path."""
        return lora is not None and (lora.lora_int_id in self._digests or lora.lora_path in self._outdated)

    def salt(self, lora: "LoRARequest", of_files: Callable[["LoRARequest"], bytes | None]) -> bytes | None:
        """See `Adapters.salt`. An adapter keeps its salt until `compare`, because nothing is computed until then."""
        self._paths[lora.lora_int_id].add(lora.lora_path)
        if self._is_blind or (self._expects_write and lora.lora_int_id not in self._when_named):
            return None
        if lora.lora_int_id in self._digests:
            digest = self._digests[lora.lora_int_id]
            salt = None if digest is None else digest.encode()
        else:
            salt = of_files(lora)
        if self._salts.setdefault(lora.lora_path, salt) != salt:
            self._salts[lora.lora_path] = None
            return None
        return salt


def _differing(held: Held, earlier: Held) -> Held:
    """The adapters that are new, or not provably the same."""
    differing = {}
    for number, digests in held.items():
        before = earlier.get(number)
        if digests is None or before is None or not digests.matches(before):
            differing[number] = digests
    return differing
