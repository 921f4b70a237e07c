"""`scripts/programs.sh` where it cannot install anything."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.limits import HANG_S

SCRIPT = Path(__file__).resolve().parents[2] / "scripts/programs.sh"


@pytest.mark.parametrize(("micromamba", "code"), [(None, 0), ("false", 3)])
def test_a_missing_micromamba_is_no_error_but_a_failed_installation_is(tmp_path, micromamba, code):
    for name in ("bash", "cat", "dirname", "flock", "rm", "timeout"):
        (tmp_path / name).symlink_to(str(shutil.which(name)))
    if micromamba:
        (tmp_path / "micromamba").symlink_to(str(shutil.which(micromamba)))
    env = {"PATH": str(tmp_path), "KVLEDGER_DEV_VENV": str(tmp_path)}
    done = subprocess.run([SCRIPT], env=env, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert done.returncode == code
    assert "helm" in done.stderr
    assert not (tmp_path / "programs/.installed").exists(), "the next run tries again"
