"""Where kvledger's lines go under a logging file of vLLM. Each case is a process, because logging is global."""

import json
import subprocess
import sys

import pytest

from tests.support.limits import HANG_S

PROGRAM = """
import json, logging.config, sys
from kvledger.runtime.faults import Faults
from kvledger.plugin import share_vllm_logging

logging.getLogger("kvledger.connector")
logging.config.dictConfig({"version": 1, "loggers": {"vllm": {"level": "WARNING"}}})  # what vLLM had before the file
share_vllm_logging()
logging.config.dictConfig(json.loads(sys.argv[1]))
share_vllm_logging()
share_vllm_logging()
logging.getLogger("kvledger.connector").info("a start line")
Faults("rank 0").record("a fault", "its meaning")
"""
BOTH, FAULT = ["a start line", "kvledger rank 0: a fault: its meaning"], ["kvledger rank 0: a fault: its meaning"]
OWN = {"vllm": {"handlers": ["out"], "level": "INFO", "propagate": False}}
FILES = {
    "as in vLLM's manual": ({"loggers": OWN}, BOTH, []),
    "keeps other loggers": ({"loggers": OWN, "disable_existing_loggers": False}, BOTH, []),
    "only warnings": ({"loggers": {"vllm": OWN["vllm"] | {"level": "WARNING"}}}, FAULT, []),
    "only the root": ({"root": {"handlers": ["out"], "level": "INFO"}}, BOTH, []),
    "a quiet root": (
        {"loggers": {"vllm": {"level": "INFO"}}, "root": {"handlers": ["out"], "level": "ERROR"}},
        BOTH,
        [],
    ),
    "a root for errors": ({"loggers": OWN, "root": {"handlers": ["errors"]}}, BOTH, []),
    "a root that drops all": ({"loggers": OWN, "root": {"handlers": ["null"]}}, BOTH, []),
    "a root beside vLLM": ({"loggers": OWN, "root": {"handlers": ["other"], "level": "INFO"}}, [], BOTH),
    "a program's own root": ({"loggers": OWN, "root": {"handlers": ["other"]}}, [], FAULT),
    "no handler for vLLM": ({"loggers": {"vllm.engine": OWN["vllm"]}}, [], FAULT),
    "the user's level": ({"loggers": OWN | {"kvledger": {"level": "WARNING"}}}, FAULT, []),
    "the user's handler": ({"loggers": OWN | {"kvledger": {"handlers": ["other"]}}}, [], BOTH),
}
HANDLERS = {
    "out": {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"},
    "other": {"class": "logging.StreamHandler"},
    "errors": {"class": "logging.StreamHandler", "level": "ERROR"},
    "null": {"class": "logging.NullHandler"},
}


@pytest.mark.parametrize("name", FILES)
def test_each_line_is_logged_once(name):
    file, out, other = FILES[name]
    config = json.dumps({"version": 1, "handlers": HANDLERS, **file})
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, config], capture_output=True, text=True, timeout=HANG_S, check=True
    )
    assert (done.stdout.splitlines(), done.stderr.splitlines()) == (out, other)
