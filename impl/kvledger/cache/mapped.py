"""A list whose members are worked out when they are asked for: a step needs a few blocks of a request that may have 100,000."""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar, overload

T = TypeVar("T")


class Mapped(Sequence[T]):
    """What `function` makes of each member of `source`. It follows later changes of `source`."""

    __slots__ = ("_function", "_source")

    def __init__(self, function: Callable[[Any], T], source: Sequence[Any]) -> None:
        self._function = function
        self._source = source

    def __len__(self) -> int:
        return len(self._source)

    @overload
    def __getitem__(self, index: int) -> T: ...

    @overload
    def __getitem__(self, index: slice) -> list[T]: ...

    def __getitem__(self, index: int | slice) -> T | list[T]:
        if isinstance(index, slice):
            return list(map(self._function, self._source[index]))
        return self._function(self._source[index])
