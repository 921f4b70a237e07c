"""Several engines that serve many prompts at once, and the stored bytes of their objects."""

import contextlib
import ctypes
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kvledger.local_store.attachment import LocalStore
from kvledger.tiers.disk.tier import DiskTier
from tests.support.live import PROMPT, LiveEngine, live_engine, on_embedded
from tests.support.secret_files import write_secrets
from tests.support.stores import put_bytes

BLOCKS, HIT = 4, 16
PROMPTS = [random.Random(seed).choices(range(100, 400), k=HIT + 1) for seed in range(6)]
"""Each has four full blocks, and a hit can have all four."""
ALL_HIT, NO_HIT = [HIT] * len(PROMPTS), [0] * len(PROMPTS)
MOST_OBJECT_BYTES = 1 << 16


@contextlib.contextmanager
def fleet(store: Any, folder: Path, cache_prefix: str) -> Iterator[Callable[..., LiveEngine]]:
    """Yields a function that starts an engine with the given secrets. `on` names another store.

    An engine finds a local store by its folder, and so uses shared memory. It reaches other stores over TCP.
    """
    started: list[LiveEngine] = []
    with contextlib.ExitStack() as stack:

        def start(*materials: bytes, on: Any = store, **settings: Any) -> LiveEngine:
            if materials:
                settings["secret_file"] = write_secrets(folder / f"secret{len(started)}", *materials)
            if isinstance(on, LocalStore) and "master_server_address" not in settings:
                settings["around"] = on_embedded(on.directory, global_segment_size=on.info.segment_bytes)
            settings = {"num_blocks": 129, "cache_prefix": cache_prefix} | settings
            started.append(stack.enter_context(live_engine(on, **settings)))
            return started[-1]

        try:
            yield start
        finally:
            _shut_down(started)


def _shut_down(engines: Sequence[LiveEngine]) -> None:
    """All at once, because each client of Mooncake takes a second to close."""
    connectors = [one.connector for engine in engines for one in (*engine.ranks, engine)]
    with ThreadPoolExecutor(len(connectors) + 1) as pool:
        list(pool.map(lambda connector: connector.shutdown(), connectors))


def serve_all(engine: LiveEngine, prompts: Sequence[list[int]] = PROMPTS) -> list[int]:
    """Serves the prompts at once, without vLLM's own cache, and checks the answers. Returns the tokens that each was spared."""
    assert engine.scheduler.reset_prefix_cache()
    names = [engine.add(f"r{len(engine.requests)}", prompt, max_tokens=1).request_id for prompt in prompts]
    engine.run_to_idle()
    engine.await_files()
    engine.assert_outputs()
    return [len(prompt) - engine.computed[name] for name, prompt in zip(names, prompts, strict=True)]


def faults_of(engine: LiveEngine) -> Counter[str]:
    """Of the scheduler and of all ranks."""
    counts = Counter[str](engine.connector.snapshot()["faults"])
    for rank in engine.ranks:
        counts.update(rank.connector.rank_side.snapshot().faults)
    return counts


def read_object(engine: LiveEngine, key: str) -> bytes:
    buffer = ctypes.create_string_buffer(MOST_OBJECT_BYTES)
    (size,) = engine.clients["rank0"]._inner.get([key], [[ctypes.addressof(buffer)]], [[len(buffer)]])
    assert size > 0, key
    return buffer.raw[:size]


def write_object(engine: LiveEngine, key: str, data: bytes) -> None:
    """Replaces the object if the store has it."""
    client = engine.clients["rank0"]._inner
    client.remove([key])
    assert put_bytes(client, [key], data) == [0]


def empty_memory(engine: LiveEngine) -> None:
    """Removes the objects of all engines."""
    assert engine.clients["rank0"]._inner.remove_by_prefix("kvl", force=True) > 0


def random_prompt(seed: int) -> list[int]:
    """Five blocks that no other seed gives."""
    return random.Random(seed).choices(range(100, 400), k=len(PROMPT))


def keys_in(folder: DiskTier) -> set[str]:
    return {entry.key for entry in folder.entries()}
