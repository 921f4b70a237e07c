"""A target for vLLM's `ExampleConnector`, which writes a file for each layer of a prompt."""

import shutil
from typing import Any

import safetensors.torch  # ExampleConnector uses it, and leaves the import to the model's loader

from kvledger_conformance.connectors import V1
from kvledger_conformance.testing import Setup, target


@target(f"{V1}.example_connector:ExampleConnector")
def example(setup: Setup) -> dict[str, Any]:
    setup.intercept(safetensors.torch, "save_file", "put", failure=safetensors.SafetensorError("I/O error"))
    setup.intercept(safetensors.torch, "load_file", "get")
    setup.lose = lambda: shutil.rmtree(setup.folder)
    return {"shared_storage_path": str(setup.folder)}
