"""An engine keeps its namespace of 0.9.0, wherever that was right, and only there. The code of 0.9.0 gives its values."""

import json
import os
import shutil

from kvledger.identity import weights
from kvledger.keys import fingerprint
from tests.support.earlier import run_in_last_release
from tests.unit.identity.engines import COMMIT_A, engine_facts, make_model, make_snapshot, tensors

SMALL_BYTES = 400_000
"""In both releases, this stands for the 256 MiB up to which all digests are equal."""
IN_RELEASE = f"""
import json, pathlib, sys
from kvledger.identity import weights
from kvledger.keys import fingerprint
from tests.unit.identity.engines import engine_facts
weights.FULL_BELOW = {SMALL_BYTES}
file = pathlib.Path(sys.argv[1])
file.write_text(json.dumps({{name: fingerprint(engine_facts(*case)) for name, case in json.loads(file.read_text()).items()}}))
"""


def test_the_namespaces_that_were_right_stay_and_the_unsafe_ones_change(tmp_path, monkeypatch):
    small = make_model(tmp_path / "small", weights=tensors(2))
    make_model(small / "checkpoint-1", weights=tensors(2, seed=1))
    large = make_model(tmp_path / "large", weights=tensors(40))
    snapshot = make_snapshot(tmp_path / "hub", COMMIT_A, model=large)
    shutil.copytree(tmp_path / "hub", tmp_path / "without links")
    copy = tmp_path / "without links" / snapshot.relative_to(tmp_path / "hub")
    make_model(large / "checkpoint-1")
    cases = {"small": (str(small), {}), "hub": (str(snapshot), {})}
    for digest in ("full", "sampled"):
        cases |= {
            f"{path} {digest}": (str(path), {"weights_digest": digest}) for path in (small, large, snapshot, copy)
        }
    edited = make_snapshot(tmp_path / "edited hub", COMMIT_A, model=make_model(tmp_path / "original"))
    config = json.loads((edited / "config.json").read_text())
    (edited / "config.json").write_text(json.dumps(config | {"rope_theta": 5.0}))
    unsafe = {"large": (str(large), {}), "edited in the Hub's cache": (str(edited), {})}
    cases |= unsafe
    (file := tmp_path / "cases.json").write_text(json.dumps(cases))
    (tmp_path / "release").mkdir()
    monkeypatch.setitem(os.environ, "HF_HUB_OFFLINE", "1")
    run_in_last_release(tmp_path / "release", IN_RELEASE, file)
    monkeypatch.setattr(weights, "FULL_BELOW", SMALL_BYTES)
    earlier = json.loads(file.read_text())
    assert {name for name, case in cases.items() if fingerprint(engine_facts(*case)) != earlier[name]} == unsafe.keys()
