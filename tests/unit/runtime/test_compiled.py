"""A function in LLVM's assembly language, called from Python."""

import ctypes
from unittest import mock

import pytest
from llvmlite import binding

from kvledger.runtime.compiled import Compiled

SOURCE = """
declare i32 @PyGILState_Check()

define void @tell(i64 %number, ptr %copy, ptr %has_lock) {
  store i64 %number, ptr %copy
  %held = call i32 @PyGILState_Check()
  store i32 %held, ptr %has_lock
  ret void
}
"""


@pytest.mark.parametrize("cpu_features", [None, ""], ids=["this processor", "any processor"])
def test_the_function_gets_64_bits_and_runs_without_the_interpreter_lock(cpu_features):
    binding.add_symbol("PyGILState_Check", ctypes.cast(ctypes.pythonapi.PyGILState_Check, ctypes.c_void_p).value)
    tell, copy, has_lock = Compiled(SOURCE, "tell", 3, cpu_features), ctypes.c_int64(), ctypes.c_int32(7)
    tell(-(2**62), ctypes.addressof(copy), ctypes.addressof(has_lock))
    assert (copy.value, has_lock.value) == (-(2**62), 0)


def test_a_host_that_forbids_executable_memory_fails_before_the_first_call(monkeypatch):
    monkeypatch.setattr(binding, "check_jit_execution", mock.Mock(side_effect=PermissionError))
    with pytest.raises(PermissionError):
        Compiled(SOURCE, "tell", 3)


def test_the_caller_may_choose_the_features_of_the_processor():
    make = binding.Target.create_target_machine
    with mock.patch.object(binding.Target, "create_target_machine", autospec=True, side_effect=make) as made:
        for features in (None, ""):
            Compiled("define void @nothing() { ret void }", "nothing", 0, features)
    assert [call.kwargs["features"] for call in made.call_args_list] == [binding.get_host_cpu_features().flatten(), ""]
