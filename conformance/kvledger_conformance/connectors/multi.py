"""A target for vLLM's `MultiConnector`."""

from typing import Any

from kvledger_conformance.connectors import V1
from kvledger_conformance.connectors.simple_cpu import simple_cpu
from kvledger_conformance.testing import Setup, target


@target(f"{V1}.multi_connector:MultiConnector")
def multi(setup: Setup) -> dict[str, Any]:
    """Two `SimpleCPUOffloadConnector`s."""
    child = {"kv_connector": simple_cpu.class_name, "kv_role": setup.shape.role}
    return {"connectors": [child | {"kv_connector_extra_config": simple_cpu.prepare(setup)}] * 2}
