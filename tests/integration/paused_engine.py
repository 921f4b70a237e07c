"""The program of `test_pauses.py`: engines whose process is stopped during a lookup. The store is healthy all the time.

Arguments: the master's address, the port of its metrics, and a folder. The program leaves its results there, in `results.json`.
"""

import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from kvledger.runtime.times import ANSWER_VALID_S
from kvledger.settings.config import Settings
from tests.support.live import live_engine
from tests.support.pauses import pause

PROMPT = list(range(100, 120))
OVER_THE_LIMIT_S = Settings().lookup_timeout_s + 0.5
pauses: list[float] = []


def pause_in_next_call(owner, name, seconds):
    """The pause comes between the call's answer and its return."""
    real = getattr(owner, name)

    def call(*arguments, **named):
        setattr(owner, name, real)
        answer = real(*arguments, **named)
        pause(seconds)
        pauses.append(seconds)
        time.sleep(0.05)  # a limit in real time would expire first
        return answer

    setattr(owner, name, call)


def in_the_memory(engine):
    pause_in_next_call(engine.clients["lookup"], "probe", OVER_THE_LIMIT_S)


def in_the_folder(engine):
    engine.forget_objects()
    pause_in_next_call(engine.connector.scheduler_side.tiers[0].tier, "has", OVER_THE_LIMIT_S)


def longer_than_an_answer_holds(engine):
    pause_in_next_call(engine.clients["lookup"], "probe", ANSWER_VALID_S + 0.5)


def play(store, name, prepare, **settings):
    with live_engine(store, cache_prefix=name, **settings) as writer:
        writer.serve("cold", PROMPT)
        writer.await_files()
    with live_engine(store, cache_prefix=name, **settings) as engine:
        pauses.clear()
        prepare(engine)
        hit = engine.serve("warm", PROMPT)
        lookups = engine.connector.snapshot()["lookups"]
        return {
            "hits": hit > 0,
            "pauses": len(pauses),
            **{key: lookups[key] for key in ("asked", "faults", "breakers")},
        }


if __name__ == "__main__":
    store, folder = SimpleNamespace(master_address=sys.argv[1], metrics_port=int(sys.argv[2])), Path(sys.argv[3])
    disk = {"disk_dir": str(folder / "disk"), "disk_size": "64MiB"}
    results = {
        "memory": play(store, "a", in_the_memory),
        "memory beside a folder": play(store, "b", in_the_memory, **disk),
        "folder": play(store, "c", in_the_folder, **disk),
        "expired": play(store, "d", longer_than_an_answer_holds),
    }
    (folder / "results.json").write_text(json.dumps(results))
