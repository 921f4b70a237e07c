"""Adapters that a call has written into the ranks, as trainers do. Their digest in the ranks names them, and no file does.

A reading before the call and a reading after it show which numbers (`lora_int_id`) were written. A digest holds only while the
ranks keep the adapter in its slot, because vLLM would load it again from the request's path.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.lora.request import LoRARequest

logger = logging.getLogger(__name__)

Held = Mapping[int, str | None]


class WrittenAdapters:
    """`read` gives what the ranks hold, or None if that is unknown. `slots` is `max_loras`. One thread."""

    def __init__(self, read: Callable[[], Held | None] | None = None, slots: int = 1) -> None:
        self._read = read
        self._slots = slots
        self._before: Held | None = None
        """The reading before the calls, until `compare`."""
        self._is_blind = False
        self._digests: dict[int, str | None] = {}
        """The written numbers. None: the ranks may hold another adapter by now."""
        self._numbers: set[int] = set()
        """The numbers that compete for the slots."""
        self._paths: defaultdict[int, set[str]] = defaultdict(set)
        """The paths of each number's requests."""
        self._outdated: set[str] = set()
        self._salts: dict[str, bytes | None] = {}
        """By path, since its last write. vLLM's cache goes by the path, so a path with two salts has mixed blocks."""

    def expect_write(self) -> None:
        if self._read is not None and self._before is None:
            self._before = {} if self._is_blind else self._read() or {}

    def compare(self, in_use: Iterable[tuple[int, bool]]) -> set[str] | None:
        """If adapters were written: the paths whose blocks the caller must outdate. `in_use` has arguments for `may_load`."""
        if self._read is None or self._before is None:
            return None
        before = self._before
        self._before = None
        changed = set(self._paths) if self._is_blind else set()
        held = self._read()
        self._is_blind = held is None
        if held is None:
            return None
        written = {number: digest for number, digest in held.items() if digest is None or digest != before.get(number)}
        changed.update(written, self._digests.keys() - held.keys())
        self._digests = {number: digest for number, digest in self._digests.items() if number in held} | written
        self._numbers = set(held)
        for number, in_place in in_use:
            self.may_load(number, in_place=in_place)
        paths = {path for number in changed for path in self._paths.get(number, ())}
        self._outdated |= paths
        for path in paths:
            self._salts.pop(path, None)
        return paths if changed else None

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
        if self._before is not None:
            self._before = {other: digest for other, digest in self._before.items() if other != number}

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
        if self._is_blind or (self._before is not None and lora.lora_int_id not in self._before):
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
