"""The client that the benchmarks put in the place of Mooncake's: what it answers, and what it notes."""

import importlib

from bench.stores import counted, installed


class Real:
    """The calls of Mooncake's client that matter here."""

    def batch_is_exist(self, keys: list[str]) -> list[int]:
        return [1] * len(keys)

    def batch_put_from(self, keys: list[str], addresses: list[int], sizes: list[int]) -> list[int]:
        return [0 if key != "refused" else -200 for key in keys]


def test_what_was_stored_is_noted_and_nothing_else() -> None:
    stored: set[str] = set()
    with installed(counted(Real, stored)):
        client = importlib.import_module("mooncake.store").MooncakeDistributedStore()
    assert client.batch_put_from(["a", "refused"], [1, 2], [3, 4]) == [0, -200]
    assert client.batch_is_exist(["b"]) == [1]
    assert stored == {"a"}
