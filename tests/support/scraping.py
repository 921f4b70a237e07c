"""A real Prometheus that scrapes a served engine, with kvledger's alert rules."""

import contextlib
import json
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from harness.children import end_session
from harness.serving import Served, free_port
from tests.support.limits import HANG_S
from tests.support.programs import program


class Prometheus:
    """Its HTTP API."""

    def __init__(self, url: str) -> None:
        self._url = url

    def ask(self, path: str, **query: str) -> Any:
        """The data of an answer."""
        with urllib.request.urlopen(
            f"{self._url}/api/v1/{path}?{urllib.parse.urlencode(query)}", timeout=HANG_S
        ) as answer:
            return json.loads(answer.read())["data"]

    def values(self, expression: str) -> list[float]:
        """What the expression is now, by series."""
        return [float(series["value"][1]) for series in self.ask("query", query=expression)["result"]]


@contextlib.contextmanager
def scraping(served: Served, rules: Path, folder: Path) -> Iterator[Prometheus]:
    """Scrapes once a second."""
    server = program("prometheus")
    target = served.url.removeprefix("http://")
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(rules)],
        "scrape_configs": [{"job_name": "vllm", "static_configs": [{"targets": [target]}]}],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    address = f"127.0.0.1:{free_port()}"
    command = [server, f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
    with open(folder / "prometheus.log", "wb") as log:
        process = subprocess.Popen(
            [*command, f"--web.listen-address={address}"], stdout=log, stderr=log, start_new_session=True
        )
        try:
            yield Prometheus(f"http://{address}")
        finally:
            end_session(process)
