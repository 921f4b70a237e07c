"""`./dev images` builds the image `serve` from nothing and runs it: serve, ask, stop, serve, hit.

The targets `spec` and `check` are left out, because they repeat what CI has just run.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.images.buildah import ROOT, obstacle
from tests.support.processes import environment

pytestmark = [pytest.mark.release, pytest.mark.deep, pytest.mark.timeout(3600)]


@pytest.mark.skipif(obstacle() is not None, reason=str(obstacle()))
def test_an_engine_in_a_new_container_has_a_hit(tmp_path: Path) -> None:
    # `timeout` sends SIGTERM, so the command can still end its containers.
    command = ["timeout", "3000", sys.executable, "-m", "scripts.images", "serve"]
    output = subprocess.check_output(command, cwd=ROOT, env=environment(TMPDIR=str(tmp_path)), text=True)
    assert re.search(r"second engine .* [1-9]\d* hit tokens", output)
    assert list(tmp_path.glob("kvledger-*")) == []
