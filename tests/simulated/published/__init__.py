"""Published models on a simulated H200, with vLLM's scheduler, a connector for each rank and a real store.

vLLM's own CUDA model code builds each model without weights, and vLLM makes the cache groups. Nothing is computed.
Instead, each rank writes marks into the blocks that a step would fill.

- `models.toml` has the models' numbers and how vLLM's recipes serve them. `catalog` reads that file.
- `namespaces.toml` has the keys that kvledger 0.4.0 gave these models.
- `device` makes vLLM believe in an H200 or another GPU, and `model` builds a model on it.
- `shares` asks the model's layers which ranks hold the same bytes. `marks` writes and checks these bytes.
- `smaller` gives a model fewer layers and heads.
- `runner` says what a step reads and writes. `engine` runs requests, and `trial` has the requests that each deployment gets.
- `recovery` runs vLLM's recovery from a failed step.
- `recipes.toml` has the engines of published recipes with Mooncake's store, and `recipes` reads that file.
- `chat` serves one chat with a recipe.
- `server` runs each trial in a process of its own, and `client` asks for trials.
- `table` writes the table of docs/reference/models.md.
"""
