"""The engines of the demo compute the same rotary embedding at each start."""

import platform
import subprocess
import sys

import pytest
import torch

from tests.support.limits import HANG_S
from tests.tools.test_references import ROOT

# The race lasts a few instructions, in which MKL takes a CPU with AVX-512 for type 9. The debug variable holds that state
# still. Like the race, it has an effect only if MKL has not chosen its kernels yet.
START = """
import os, sys, types
import torch

def cosine_error(**_):
    os.environ["MKL_VML_DEBUG_CPU_TYPE"] = "9"
    angles = torch.linspace(0, 1000, 1024)
    print(float((angles.cos() - angles.double().cos()).abs().max()))

sys.modules["vllm"] = types.SimpleNamespace(LLM=cosine_error)
sys.modules["vllm.platforms"] = types.SimpleNamespace(current_platform=types.SimpleNamespace(is_cuda=bool))
from harness.engine import Engine, Order, Plan, set_up
"""


def cosine_error_after(statement):
    command = [sys.executable, "-c", START + statement]
    return float(subprocess.check_output(command, cwd=ROOT, text=True, timeout=HANG_S))


@pytest.mark.skipif(platform.machine() != "x86_64" or not torch.backends.mkl.is_available(), reason="the race is MKL's")
def test_mkl_has_chosen_its_kernels_before_the_model_is_built():
    if cosine_error_after("cosine_error()") < 1e-5:
        pytest.skip("this MKL does not have the less accurate kernel")
    assert cosine_error_after("Engine(set_up(Order('reference', Plan('model'))), None)") < 1e-6
