"""`kvledger verify` finds the blocks of a hit through the GPU runner's own tables, and compares their bytes."""

import json
import subprocess
import sys

import pytest

from tests.real.runner.cases import CASES
from tests.support.demos import BOUND_S
from tests.support.releases import since

pytestmark = [pytest.mark.long, pytest.mark.needs_newest_vllm, since(36)]


@pytest.fixture
def verify(variables, flags_of, tmp_path_factory):
    def run(case, *arguments, **more):
        flags = flags_of(case) | {"max_model_len": 256}
        command = [sys.executable, "-m", "kvledger", "verify", flags.pop("model"), "--json", *arguments]
        for name, value in flags.items():
            option = "--" + name.replace("_", "-")
            if not isinstance(value, bool):
                command += [option, value if isinstance(value, str) else json.dumps(value)]
            elif value:
                command.append(option)
        given = variables | {"TMPDIR": str(tmp_path_factory.mktemp("t"))} | more
        done = subprocess.run(command, env=given, stdout=subprocess.PIPE, timeout=BOUND_S, check=False)
        return done.returncode, json.loads(done.stdout)

    return run


@pytest.mark.parametrize("name", ["hybrid", "draft"])
def test_a_right_engine_passes(verify, name):
    code, report = verify(CASES[name])
    assert (code, report["verdict"], report["faults"]) == (0, "pass", {}), report
    assert min(prompt["compared_blocks"] for prompt in report["prompts"]) > 0


def test_a_flipped_bit_is_named(verify):
    layer = "model.layers.1.self_attn.attn"
    wrong_connector = "--kv-transfer-config.kv_connector_module_path=tests.formal.twins.wrong_bytes"
    code, report = verify(CASES["hybrid"], wrong_connector, KVLEDGER_TEST_FAULTS=f"flip_bit:{layer}")
    assert (code, report["verdict"]) == (1, "fail"), report
    assert layer in report["reason"]
