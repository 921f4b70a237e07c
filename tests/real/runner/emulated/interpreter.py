"""Makes Triton's interpreter fit for vLLM's kernels, and shows each address that they touch."""

from types import SimpleNamespace

import numpy as np
from triton.runtime import interpreter
from vllm.triton_utils import tl, tldevice

from tests.real.runner import touches

_builder = interpreter.InterpreterBuilder
_load, _store, _patch_language = _builder.create_masked_load, _builder.create_masked_store, interpreter._patch_lang
_patched_modules = set()


def _addresses(pointers, mask):
    return pointers.data[np.broadcast_to(mask.data, pointers.data.shape).astype(bool)]


def _watched_load(builder, pointers, mask, *rest):
    touches.note(_addresses(pointers, mask), is_write=False)
    return _load(builder, pointers, mask, *rest)


def _watched_store(builder, pointers, value, mask, *rest):
    touches.note(_addresses(pointers, mask), is_write=True)
    return _store(builder, pointers, value, mask, *rest)


def _patch_language_once(kernel):
    """Triton patches and restores its language at each launch, which takes longer than most kernels."""
    if kernel.__module__ not in _patched_modules:
        _patched_modules.add(kernel.__module__)
        _patch_language(kernel)
    return SimpleNamespace(restore=lambda: None)


def _prepare_launch(launch, args, kwargs):
    """Triton would copy each argument's whole storage, and so touch uncommitted memory and the targets of loads."""
    if callable(grid := launch.grid):
        launch.grid = lambda arguments: grid(dict(arguments))  # some of vLLM's functions write into this dictionary
    return args, kwargs


def emulate():
    _builder.create_masked_load, _builder.create_masked_store = _watched_load, _watched_store
    interpreter.GridExecutor._init_args_hst = _prepare_launch
    interpreter.GridExecutor._restore_args_dev = lambda *_: None
    interpreter._patch_lang = _patch_language_once
    # These two checks of the interpreter only cost time.
    interpreter.interpreter_builder.options = interpreter.InterpreterOptions(sanitize_overflow=False)
    interpreter.TensorHandle.__post_init__ = lambda _: None
    tldevice.log1p = lambda x: tl.log(1 + x)  # the interpreter has no libdevice
