"""After a failed load, LMCache stores KV that the step has computed from garbage. Needs real_engine.py and LMCache.

LMCache has its cache in CPU memory, and behind it its own backend for file systems. One of the files is empty.
"""

import importlib
import os
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

from real_engine import BLOCK, Engine, end, say

from kvledger_conformance.connectors.lmcache import PACKAGE, in_memory

disk = tempfile.TemporaryDirectory()
os.environ["LMCACHE_REMOTE_URL"] = f"fs://127.0.0.1:0{disk.name}/"
engine = Engine(in_memory)
cache = importlib.import_module(f"{PACKAGE}.cache_engine").LMCacheEngineBuilder.get("vllm-instance")


def answers(first_token: int, *, load_fails: bool) -> tuple[Any, Any]:
    """What a prompt of four blocks gets from the store, and what it gets when it is computed."""
    long = list(range(first_token, first_token + 4 * BLOCK + 2))
    short, older = long[: BLOCK + 2], set(Path(disk.name).iterdir())
    engine.ask(short)
    (file,) = set(Path(disk.name).iterdir()) - older
    engine.ask([first_token, *range(260, 509)])  # other traffic overwrites the blocks
    cache.clear(locations=["LocalCPUBackend"])
    if load_fails:
        file.write_bytes(b"")
    engine.ask(long)  # hits the first block, and computes the others in the same step
    loaded = engine.ask(long)
    with mock.patch.object(engine.scheduler.connector, "get_num_new_matched_tokens", return_value=(0, False)):
        return loaded, engine.ask(long)


loaded, computed = answers(10, load_fails=False)
if not loaded[0] or computed[0] or loaded[1] != computed[1]:
    raise RuntimeError(f"the control failed: loaded {loaded}, computed {computed}")
loaded, computed = answers(50, load_fails=True)
say("wrong KV is stored after a failed load", loaded[1] != computed[1], f"loaded {loaded}, computed {computed}")
disk.cleanup()
end(engine)
