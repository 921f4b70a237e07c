"""Asks `server` for trials. The process that asks keeps its own torch and vLLM unchanged."""

import contextlib
import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.children import Child, running_child
from kvledger.local_store.attachment import running_local_store
from tests.simulated.published.catalog import DEPLOYMENTS, Deployment
from tests.support.processes import environment

TRIAL_LIMIT_S = 600
STORE_BYTES = 2 << 30
"""Twice what the largest trial stores. A store takes all of its memory at once."""


class TrialError(Exception):
    """A trial ended with an exception, as a real engine would have."""


class Trials:
    """Each trial runs once, when it is first asked for. Made by `running_trials`."""

    def __init__(self, server: Child) -> None:
        self._server = server
        self._reports: dict[str, dict[str, Any]] = {}

    def report(self, deployment: str, fault: dict[str, Any] | None = None, **settings: str) -> dict[str, Any]:
        """The report of `trial.run_trial`. `fault` has the arguments of `put_back` in twins/shares_as_copies.py.

        `settings` are those of kvledger that differ from the defaults.
        """
        return self.ask("run_trial", DEPLOYMENTS[deployment], fault, **settings)

    def ask(
        self,
        function: str,
        deployment: Deployment,
        fault: dict[str, Any] | None = None,
        arguments: dict[str, Any] | None = None,
        limit_s: float = TRIAL_LIMIT_S,
        **settings: str,
    ) -> dict[str, Any]:
        """What `function(deployment, **arguments)` returns. The function is in `trial`, or is named as `module:name`."""
        question = {
            "function": function,
            "deployment": dataclasses.asdict(deployment),
            "arguments": arguments or {},
            "fault": fault,
            "settings": settings,
        }
        key = str(question)
        if key not in self._reports:
            self._reports[key] = self._server.ask(question, limit_s)
        report = self._reports[key]
        if report["event"] == "error":
            raise TrialError(f"{deployment}: {report['traceback']}\nThe log is {self._server.log}")
        return report


@contextlib.contextmanager
def running_trials(folder: Path) -> Iterator[Trials]:
    """The server, with a local store of its own. The engines' only settings say where that store is, and when it ends."""
    variables = environment(
        KVLEDGER_EMBEDDED_DIR=str(folder / "store"),
        KVLEDGER_EMBEDDED_LINGER_S="0",  # the store ends with this process, even after a kill
        VLLM_CACHE_ROOT=str(folder / "vllm"),
        VLLM_HOST_IP="127.0.0.1",
        VLLM_LOGGING_LEVEL="WARNING",
        VLLM_PLUGINS="kvledger",
        DO_NOT_TRACK="1",
        HF_HUB_OFFLINE="1",
        OMP_NUM_THREADS="1",
        TORCHDYNAMO_DISABLE="1",
    )
    with (
        running_local_store(folder / "store", STORE_BYTES),
        running_child("trials", ["-m", "tests.simulated.published.server"], variables, folder / "trials.log") as server,
    ):
        yield Trials(server)
