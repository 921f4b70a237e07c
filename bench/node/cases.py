"""What `./dev bench node` measures."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from bench.harness import IN_TREE, KVLEDGER, RAW
from bench.node.models import MODELS, Model

PARTS = ("transfers", "turns", "copies", "master")
"""Each part is a module with `measure(stack, case)`."""


class Figure(NamedTuple):
    """One round's figure for one row: `total` divided by `among`. None if this host cannot measure it."""

    name: str
    unit: str
    total: float | None
    among: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    side: str = KVLEDGER
    model: Model = MODELS["dense"]
    block: int = 64
    """vLLM 0.36's default."""
    tokens: int
    rounds: int
    folder: bool = False
    keys: int = 0
    """Only for the master."""

    @property
    def title(self) -> str:
        return f"a full master with {self.keys:,} keys" if self.keys else f"{self.model.title}, blocks of {self.block}"


def cases(part: str, rounds: int, *, quick: bool) -> Iterator[Case]:
    """The sides of a row follow each other."""
    base = Case(tokens=8192 if quick else 131_072, rounds=rounds)
    of_models = [replace(base, model=model) for model in MODELS.values()]
    if part == "transfers":
        for case in of_models:
            yield from (replace(case, side=IN_TREE), case, replace(case, folder=True))
    elif part == "turns":
        for case in (*of_models, replace(base, block=16)):
            yield from (replace(case, side=side) for side in (RAW, IN_TREE, KVLEDGER))
    elif part == "copies":
        yield replace(base, block=16)
    else:
        yield from (replace(base, keys=keys) for keys in ((30_000,) if quick else (30_000, 1_000_000)))
