"""Prometheus evaluates the shipped alert rules, unchanged, on the real metrics pages of engines.

The rules wait for up to an hour. So each page is replayed for four minutes, as if the engine had served more slowly.
"""

import re
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import yaml
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from tests.support.programs import program
from tests.support.ray_form import Replica, ray_samples

RULES = Path(__file__).resolve().parents[2] / "deploy/prometheus-alerts.yml"
MINUTES_PER_PAGE = 4
"""Less than the shortest window of a rule, so that every window sees the counters move."""
EVER_FIRED = 'group by (alertname, cause, fault) (max_over_time(ALERTS{alertstate="firing"}[1d]))'


@dataclass(frozen=True)
class Page:
    """One scrape of one engine."""

    instance: str
    text: str
    scraped_at: float

    @classmethod
    def now(cls, instance: str, text: str) -> "Page":
        return cls(instance, text, time.time())


def static_target(page: Page) -> list[Sample]:
    samples = (one for family in text_string_to_metric_families(page.text) for one in family.samples)
    return [one._replace(labels=one.labels | {"job": "vllm", "instance": page.instance}) for one in samples]


def kubernetes_job(page: Page) -> list[Sample]:
    """An ordinary scrape job adds the pod's labels. A metric's own label of the same name gets the prefix `exported_`."""
    of_pod = {"namespace": "llm", "tier": "backend", "version": "v1"}

    def with_pod(labels: dict[str, str]) -> dict[str, str]:
        return {f"exported_{name}" if name in of_pod else name: value for name, value in labels.items()} | of_pod

    return [one._replace(labels=with_pod(one.labels)) for one in static_target(page)]


def ray_node(page: Page) -> list[Sample]:
    samples = ray_samples(Replica(page.text, name=page.instance))
    return [one._replace(labels=one.labels | {"job": "ray", "instance": "node"}) for one in samples]


SCRAPERS = (static_target, kubernetes_job, ray_node)


def fired(moments: list[list[Page]], scraper: Callable[[Page], list[Sample]], folder: Path) -> set[str]:
    """Each alert that has fired at any time. Its cause or fault follows its name, as in "KvledgerBug: bug in lookups"."""
    minutes = len(moments) * MINUTES_PER_PAGE
    question = {"expr": EVER_FIRED, "eval_time": f"{minutes - 1}m", "exp_samples": []}
    test = {"interval": "1m", "input_series": list(_series(moments, scraper)), "promql_expr_test": [question]}
    file = folder / f"{scraper.__name__}.yml"
    groups = [group["name"] for group in yaml.safe_load(RULES.read_text())["groups"]]
    rules = {"rule_files": [str(RULES)], "evaluation_interval": "1m", "group_eval_order": groups}
    file.write_text(yaml.safe_dump(rules | {"tests": [test]}))

    # promtool only compares. It expects no alert here, and so prints those that it has got.
    command = [program("promtool"), "test", "rules", file]
    run = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    output = run.stdout + run.stderr
    alerts = {": ".join(re.findall(r'"(.*?)"', labels)) for labels in re.findall(r"\{(alertname=.*?)\}", output)}
    assert bool(alerts) != ("SUCCESS" in output), output
    return alerts


def _series(moments: list[list[Page]], scraper: Callable[[Page], list[Sample]]) -> Iterable[dict[str, str]]:
    by_minute: dict[str, dict[int, float]] = defaultdict(dict)
    for number, pages in enumerate(moments):
        for page in pages:
            for sample in scraper(page):
                if "kvledger" not in sample.name or sample.name.endswith(("_bucket", "_created")):
                    continue
                labels = ",".join(f'{name}="{value}"' for name, value in sorted(sample.labels.items()))
                for minute in range(number * MINUTES_PER_PAGE, (number + 1) * MINUTES_PER_PAGE):
                    # A time keeps its distance from the scrape.
                    shift = 60 * minute - page.scraped_at if sample.name.endswith("timestamp_seconds") else 0
                    by_minute[f"{sample.name}{{{labels}}}"][minute] = sample.value + shift
    for series, values in by_minute.items():
        minutes = range(len(moments) * MINUTES_PER_PAGE)
        words = (f"{values[minute]:f}" if minute in values else "stale" for minute in minutes)
        yield {"series": series, "values": " ".join(words)}
