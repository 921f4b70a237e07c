"""Which adapter the ranks may hold under each number (`lora_int_id`).

A block hash covers an adapter's path, but the ranks find an adapter by its number. vLLM's server gives a new path the old
number (`load_inplace`), each of several API servers counts for itself, and a program may choose any number.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.lora.request import LoRARequest


@dataclass(slots=True)
class _Number:
    may_hold: set[str] = field(default_factory=set)
    """The paths of which the ranks may have one under this number."""
    loaded: bool = False
    """Whether `add_lora` has put an adapter there. If not, the next request loads its own path."""
    requests: dict[tuple[str, bool], set[str]] = field(default_factory=dict)
    """Ids of unfinished requests, by path and by whether they load this path again in each step (`load_inplace`)."""
    overtaken: set[str] = field(default_factory=set)
    """Ids of unfinished requests with `load_inplace` whose last step may lie before an `add_lora` of another path."""

    def may_get(self, new_path: str) -> None:
        """An `add_lora` may have put this path under the number."""
        self.may_hold.add(new_path)
        for (path, again), ids in self.requests.items():
            if again and path != new_path:
                self.overtaken |= ids


class AdapterNumbers:
    """Each method returns the paths whose requests may now be computed with another adapter (contract G26). One thread."""

    def __init__(self) -> None:
        self.capacity = 1
        """How many adapters the ranks keep (`max_cpu_loras`)."""
        self._numbers: dict[int, _Number] = {}
        self._evicts = False

    def added(self, lora: "LoRARequest") -> set[str]:
        """`add_lora` has succeeded. Without `load_inplace` the ranks keep what they have under the number."""
        number = self._numbers.setdefault(lora.lora_int_id, _Number())
        if lora.load_inplace:
            number.may_hold.clear()
        number.may_get(lora.lora_path)
        number.loaded = True
        return self._review(number)

    def failed_to_add(self, lora: "LoRARequest") -> set[str]:
        """`add_lora` has failed. A rank may have the new adapter, or may have dropped other adapters to make room for it."""
        number = self._numbers.setdefault(lora.lora_int_id, _Number())
        number.may_get(lora.lora_path)
        return self._review(number) | self.may_be_dropped()

    def removed(self, lora_int_id: int) -> set[str]:
        """`remove_lora` has succeeded."""
        old = self._numbers.pop(lora_int_id, None)
        if old is None or not old.requests:
            return set()
        return self._review(self._numbers.setdefault(lora_int_id, _Number(requests=old.requests)))

    def may_be_dropped(self) -> set[str]:
        """The ranks may have dropped all adapters, as they do after new weights. The next request then loads its own path."""
        for number in self._numbers.values():
            number.loaded = False
        return self._review_all()

    def arrived(self, request_id: str, lora: "LoRARequest") -> set[str]:
        """A request for the adapter has arrived."""
        number = self._numbers.setdefault(lora.lora_int_id, _Number())
        number.requests.setdefault((lora.lora_path, lora.load_inplace), set()).add(request_id)
        return self._review(number)

    def ended(self, request_id: str, lora: "LoRARequest", *, ran_alone: bool) -> None:
        """`ran_alone`: the request was computed, and no request with another path had its number meanwhile."""
        number, kind = self._numbers.get(lora.lora_int_id, _Number()), (lora.lora_path, lora.load_inplace)
        number.requests.get(kind, set()).discard(request_id)
        if not number.requests.get(kind):
            number.requests.pop(kind, None)
        if request_id in number.overtaken:
            number.overtaken.remove(request_id)
        elif lora.load_inplace and ran_alone:
            number.may_hold = {lora.lora_path}

    def in_use(self) -> Iterator[tuple[int, bool]]:
        """The numbers of the unfinished requests, and whether these requests have `load_inplace`."""
        for lora_int_id, number in self._numbers.items():
            for _, in_place in number.requests:
                yield lora_int_id, in_place

    def _review(self, changed: _Number) -> set[str]:
        if self._evicts or len(self._numbers) <= self.capacity:
            return self._uncertain(changed)
        self._evicts = True
        return self._review_all()

    def _review_all(self) -> set[str]:
        return {path for number in self._numbers.values() for path in self._uncertain(number)}

    def _uncertain(self, number: _Number) -> set[str]:
        wanted = {path for path, _ in number.requests}
        number.may_hold |= {path for path, again in number.requests if again or self._evicts or not number.loaded}
        return {path for path, again in number.requests if (wanted if again else number.may_hold) != {path}}
