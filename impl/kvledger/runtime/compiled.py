"""Compiles a function from LLVM's assembly language, for loops that must be fast, or run without Python's interpreter lock.

llvmlite, which vLLM needs too, compiles for this processor at the start. So kvledger needs no compiler and no binary wheel.
"""

import ctypes


class Compiled:
    """The function `name` of the source. It takes so many `arguments`, each an integer or an address, and may return one.

    Several threads may call it at once. Making it raises if llvmlite does not work here. A source from `llvm_code.py` needs
    `optimize`, which moves its variables into registers.
    """

    def __init__(
        self, source: str, name: str, arguments: int, cpu_features: str | None = None, *, optimize: bool = False
    ) -> None:
        from llvmlite import binding as llvm  # it takes a while, and it may be broken

        llvm.check_jit_execution()  # where executable memory is forbidden, LLVM reports nothing and the first call crashes
        llvm.initialize_native_target()
        llvm.initialize_native_asmprinter()
        features = llvm.get_host_cpu_features().flatten() if cpu_features is None else cpu_features
        machine = llvm.Target.from_triple(llvm.get_process_triple()).create_target_machine(features=features, jit=True)
        context = llvm.create_context()  # numba may use the global context in another thread
        module = llvm.parse_assembly(source, context)
        if optimize:
            builder = llvm.create_pass_builder(machine, llvm.create_pipeline_tuning_options(speed_level=1))
            builder.getModulePassManager().run(module, builder)
        self._code = llvm.create_mcjit_compiler(module, machine)
        self._code.finalize_object()
        context.detach()  # the process would crash if Python freed the context before the code
        signature = ctypes.CFUNCTYPE(ctypes.c_int64, *[ctypes.c_int64] * arguments)
        self.address: int = self._code.get_function_address(name)
        """For native callers. The code lasts as long as this object."""
        self._function = signature(self.address)

    def __call__(self, *arguments: int) -> int:
        result: int = self._function(*arguments)
        return result
