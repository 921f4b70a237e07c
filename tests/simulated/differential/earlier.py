"""Runs today's differential test on the kvledger of an earlier commit."""

import re
import subprocess
import sys

from bench import commits
from tests.support.programs import missing

LIMIT_S = 840
"""Just below pytest's limit for a test."""


def findings_with(commit, folder, *options):
    """The rules that the commit breaks with one seed."""
    if not commits.exists(commit):
        missing(f"this checkout does not have commit {commit}")
    commits.unpack(commit, folder)
    command = [sys.executable, "-m", __package__, "--count=1", *options]
    variables = commits.variables(folder)
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    rules = set(re.findall(r"FINDING, ([^:\n]+):", done.stdout))
    assert "Traceback" not in done.stderr, done.stderr[-2000:]
    assert done.returncode == bool(rules)
    return rules
