"""A tier in a dict, for short tests with several tiers."""

from collections.abc import Sequence

from kvledger.tiers.interface import Answer, Rows, Stored, Tier


class DictTier(Tier):
    """`reads` has the key of each read. While `error` is set, questions, reads and writes raise it."""

    setting = "dict"

    def __init__(self, name: str, objects: dict[str, bytes] | None = None) -> None:
        self.name = self.place = name
        self.objects = objects or {}
        self.reads: list[str] = []
        self.demoted: list[str] = []
        self.error: OSError | None = None

    def _check(self) -> None:
        if self.error is not None:
            raise self.error

    def has_each(self, keys: Sequence[str]) -> list[bool]:
        self._check()
        return [key in self.objects for key in keys]

    def read_each(self, keys: Sequence[str], rows: Rows) -> list[Answer]:
        self._check()
        self.reads += keys
        found = [self.objects.get(key) for key in keys]
        for number, data in enumerate(found):
            if data is not None:
                rows.row(number)[: len(data)] = data[: rows.pitch]
        return [FileNotFoundError() if data is None else len(data) for data in found]

    def write_new(self, objects: Sequence[Stored], *, durable: bool = False) -> Sequence[Stored]:
        self._check()
        new = [one for one in objects if one.key not in self.objects]
        self.objects.update({one.key: bytes(one.row[: one.size]) for one in new})
        return new

    def remove(self, key: str) -> None:
        self.objects.pop(key, None)

    def demote(self, keys: Sequence[str]) -> int:
        self.demoted += keys
        return len(keys)
