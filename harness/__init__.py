"""What the demo, the tests, the traces and the benchmarks share. It imports none of them, and is not in the wheel.

- `cluster` starts a Mooncake master and memory owners.
- `children.run_module` runs an engine in a child process, whose main function is `progress.child_main`.
- `engine` is such a child around vLLM's `LLM`, and `async_engine` around `AsyncLLM`. Callers extend them with subclasses.
- `driver` runs engines and the `audit` for a `plan`.
- `serving` runs vLLM's API server.
- `faults` and `faulty_connector` make a store slow or wrong. `memory_store` is a store in a dict.
- `ranks` builds a rank without vLLM.
- `model` and `prompts` are what the engines serve.
- `command` has the options and exit codes of the commands.
"""
