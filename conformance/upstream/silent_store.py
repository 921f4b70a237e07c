"""A store that does not answer takes all KV blocks. The argument is umbp, hf3fs or lmcache-mp. Needs real_engine.py."""

import pkgutil
import sys
import threading
from typing import Any

from real_engine import Engine, end, say

from kvledger_conformance.connectors import SHIPPED

engine = Engine(pkgutil.resolve_name(SHIPPED[sys.argv[1]]), {"timeout_ms": 5000} if sys.argv[1] == "umbp" else {})
owner, name = engine.setup.calls["put"]
put, answers = getattr(owner, name), threading.Event()


def hanging_put(*arguments: Any) -> Any:
    answers.wait()
    return put(*arguments)


def ask_four(first_token: int) -> int:
    """How many requests finish. Each has a new prompt of three full blocks, and the pool has nine."""
    for number in range(4):
        engine.add(f"{first_token + number}", [first_token + number, *range(100)])
    return len(engine.steps(100))


engine.setup.patch(owner, name, hanging_put)
answers.set()
control = ask_four(200)
answers.clear()
finished = ask_four(300)
free = engine.scheduler.kv_cache_manager.block_pool.get_num_free_blocks()
what = f"{finished} requests finish, and {control} with a store that answers; free blocks: {free}"
say("a silent store takes all blocks", finished < control == 4, what)
try:
    engine.steps(600)
    say("a silent store ends the engine", False, "within 6 s")
except TimeoutError as error:
    say("a silent store ends the engine", True, repr(error))
end(engine)
