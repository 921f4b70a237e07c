"""A store that changes an object and reports success all the same, as Mooncake does after a late write."""

from kvledger_conformance.engine.engine import Engine, Put
from kvledger_conformance.properties import require

DAMAGES = {
    "swap": "holds the bytes of another key",
    "stale": "holds the same block of earlier weights",
    "foreign-end": "ends with the bytes of another key",
    "foreign-start": "begins with the bytes of another key",
    "flip": "has a flipped bit",
}


def damage(engine: Engine, kind: str, index: int, other: int) -> str:
    """Damage a sound object, and say what happened. Raises Impossible.

    `index` chooses the object: the newest weights come first, then the ranks in their order, then the oldest put.
    `other` chooses the foreign object in the same order, or the bit that flips.
    """
    objects = engine.world.objects
    puts = sorted(engine.puts, key=lambda put: (-put.weights, put.rank))
    sound = [put for put in puts if put.key in objects and objects[put.key].data is put.data]
    require(sound, "no sound object is stored")
    own = sound[index % len(sound)]
    data = bytearray(own.data)
    if kind == "flip":
        data[other // 8 % len(data)] ^= 1 << other % 8
    else:
        sources = [put for put in puts if _fits(engine, kind, own, put)]
        require(sources, "no fitting object was stored")
        half = len(data) // 2
        part = {"foreign-start": slice(half), "foreign-end": slice(half, None)}.get(kind, slice(None))
        data[part] = sources[other % len(sources)].data[part]
    engine.world.damage(own.key, bytes(data))
    return f"an object of rank {own.rank} {DAMAGES[kind]}"


def _fits(engine: Engine, kind: str, own: Put, other: Put) -> bool:
    if len(other.data) != len(own.data):
        return False
    if kind != "stale":
        return other.key != own.key
    same_block = (engine.name_in(other.key) or other.key) == (engine.name_in(own.key) or own.key)
    return same_block and other.rank == own.rank and other.weights < own.weights
