"""Four bugs of vLLM's ExampleConnector. Needs real_engine.py.

Two of them end the engine, so the argument chooses between these: "long" or "lost".
"""

import sys

from real_engine import BLOCK, Engine, end, say

from kvledger_conformance.connectors.example import example

engine = Engine(example, max_num_batched_tokens=4 * BLOCK - 20)
prompt = list(range(3 * BLOCK + 2))
computed, loaded = engine.ask(prompt), engine.ask(prompt)
if loaded != (3 * BLOCK, computed[1]):
    raise RuntimeError(f"the control failed: computed {computed}, loaded {loaded}")

prompt = list(range(100, 100 + 3 * BLOCK + 1))
hits = [engine.ask(prompt)[0] for _ in range(2)]
say("a prompt of full blocks and one token never hits", hits == [0, 0], f"cached tokens {hits}")

prompt = list(range(300, 300 + 4 * BLOCK + 2))  # the first step ends within the fourth block
computed, loaded = engine.ask(prompt), engine.ask(prompt)
say("KV is stored before it is computed", loaded[1] != computed[1], f"computed {computed}, loaded {loaded}")

if sys.argv[1] == "lost":
    bug, prompt = "a lost file ends the engine", list(range(3 * BLOCK + 2))
    for file in engine.setup.folder.glob("*/*.safetensors"):
        file.unlink()
else:
    bug, prompt = "a prompt longer than a step ends the engine", list(range(200, 200 + 6 * BLOCK + 2))
    engine.ask(prompt)
try:
    say(bug, False, engine.ask(prompt))
except (FileNotFoundError, RuntimeError) as error:
    say(bug, True, repr(error))
end(engine)
