"""A real engine for each side, without a disk tier.

The engines use the model and the stand-in for offloading's copies that runs.py describes. Each connector has its
defaults, except that its store is only as large as the prompts need. The sides take turns, and need about 3.5 GiB of
memory each. The hits in vLLM's local prefix cache run on the first side's engine.
"""

import contextlib
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench import commits
from bench.harness import IN_TREE, KVLEDGER, OFFLOADING, Options
from bench.peers import systems
from bench.peers.model import write_model
from bench.sides import BASELINE, BASELINE_COMMIT, REAL_ENGINES, UNENCRYPTED, titles
from harness.serving import Served

STARTS = {
    KVLEDGER: systems.kvledger,
    UNENCRYPTED: systems.kvledger,
    BASELINE: systems.kvledger,
    IN_TREE: systems.in_tree,
    OFFLOADING: systems.offloading,
}


@contextlib.contextmanager
def engines(options: Options, memory_gib: int, *arguments: str, **model_config: int) -> Iterator[dict[str, Served]]:
    """The engines by their side's title. They start at the same time, and all get these further `arguments`."""
    sides = options.sides or REAL_ENGINES
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, contextlib.ExitStack() as stack:
        model = Path(folder, "model")
        write_model(model, **model_config)

        def start(side: str) -> Served:
            work = Path(folder, side)
            work.mkdir()
            if side == BASELINE:
                commits.unpack(options.against or BASELINE_COMMIT, work)
            code = work if side == BASELINE else commits.ROOT
            # A benchmark may replace a function of vLLM, and kvledger then needs a name for that change.
            variables = commits.variables(code) | {"KVLEDGER_WEIGHTS_VERSION": "benchmark"}
            if side == UNENCRYPTED:
                variables["KVLEDGER_STORE_SECRET"] = "off"
            setup = systems.Setup(model, work, None, memory_gib, options.say, arguments, variables)
            return stack.enter_context(STARTS[side](setup))

        options.say(f"  starting engines: {', '.join(sides)}")
        with ThreadPoolExecutor() as pool:
            started = list(pool.map(start, sides))
        options.say("  the engines are up")
        yield {titles(options)[side]: served for side, served in zip(sides, started, strict=True)}
