"""The metrics of vLLM's own server as a node of Ray exports them, without running Ray.

The names come from vLLM's wrapper for Ray. The rest follows the source of Ray 2.61: `open_telemetry_metric_recorder.py`
adds the prefix, and forgets the gauges of a process that has ended, but not its counters and histograms.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass

from prometheus_client import CollectorRegistry, Metric, generate_latest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample
from vllm.v1.metrics.ray_wrappers import RayPrometheusMetric

OF_NODE = {"Component": "core_worker", "NodeAddress": "10.0.0.7", "SessionName": "session_1", "Version": "2.61.0"}


def ray_name(name: str) -> str:
    return "ray_" + RayPrometheusMetric._get_sanitized_opentelemetry_name(name)


def ray_labels(replica: str, *, in_serve: bool = True) -> dict[str, str]:
    """What Ray and vLLM's wrapper add to each series of one process."""
    [replica_label] = RayPrometheusMetric._get_tag_keys([])
    worker = hashlib.sha224(replica.encode()).hexdigest()
    return OF_NODE | {"WorkerId": worker, replica_label: replica if in_serve else ""}


@dataclass
class Replica:
    """One engine on a node. `page` is what vLLM's own server would export for it."""

    page: str
    name: str = "a1b2c3d4"
    is_running: bool = True
    in_serve: bool = True

    def families(self) -> Iterator[Metric]:
        added = ray_labels(self.name, in_serve=self.in_serve)
        for usual in text_string_to_metric_families(self.page):
            is_ours = usual.name.startswith("vllm:") and not usual.name.endswith("_created")
            if not is_ours or (usual.type == "gauge" and not self.is_running):
                continue
            family = Metric(ray_name(usual.name), usual.documentation, usual.type)
            for sample in usual.samples:
                if sample.value or usual.type != "counter":  # vLLM's wrapper drops an increase by 0
                    family.add_sample(ray_name(sample.name), sample.labels | added, sample.value)
            yield family


def ray_samples(*replicas: Replica) -> list[Sample]:
    """All samples of a node with these replicas."""
    return [sample for replica in replicas for family in replica.families() for sample in family.samples]


def ray_page(*replicas: Replica) -> str:
    """The page of a node with these replicas."""
    merged: dict[str, Metric] = {}
    for replica in replicas:
        for family in replica.families():
            if merged.setdefault(family.name, family) is not family:
                merged[family.name].samples += family.samples

    class Node:
        def collect(self) -> list[Metric]:
            return list(merged.values())

    registry = CollectorRegistry()
    registry.register(Node())
    return generate_latest(registry).decode()
