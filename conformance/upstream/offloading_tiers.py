"""The file-system tier of vLLM's OffloadingConnector serves KV of old weights after a reset. Needs real_engine.py."""

from real_engine import Engine, end, say

from kvledger_conformance.connectors.offloading_tiers import offloading_tiers

engine = Engine(offloading_tiers, {"cpu_bytes_to_use": 1 << 21})
prompt = list(range(10, 110))
before, control = engine.ask(prompt), engine.ask(prompt)
if before[0] or not control[0] or before[1] != control[1]:
    raise RuntimeError(f"the control failed: computed {before}, loaded {control}")

engine.llm.apply_model(lambda model: model.model.embed_tokens.weight.data.neg_())
succeeded = engine.llm.reset_prefix_cache(reset_connector=True)
engine.ask([1, 2, 3])  # promotions are held until the workers have seen the reset
loaded = engine.ask(prompt)
for file in list(engine.setup.folder.rglob("*.bin")):
    file.unlink()
computed = engine.ask(prompt)
what = f"the reset returns {succeeded}, loaded {loaded}, computed {computed}"
say("old KV is served after a reset", succeeded and loaded[0] > 0 and loaded[1] != computed[1], what)
engine.llm.llm_engine.engine_core.shutdown()  # removes the CPU tier's shared memory
end(engine)
