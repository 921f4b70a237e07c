"""Finds the code of other packages in a rank's model, and in what builds or loads it.

Such code may depend on a variable, a file or a flag, so only the operator can name its effect. Its digests count as well,
in case that name stays the same after an upgrade of the code.
"""

# ruff: noqa: SLF001 - torch has no public view of hooks

import dis
import functools
import hashlib
import importlib.metadata
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import torch
from torch import nn

from kvledger.errors import UnsupportedError
from kvledger.identity.config_files import digest_of, folders_of
from kvledger.identity.model_content import ENGINE_PACKAGES, LAYER_CODE, OF_EVERY_MODULE, origins
from kvledger.keys import fingerprint

_TRUSTED = ENGINE_PACKAGES | sys.stdlib_module_names | {"kvledger"}
_SHARED_CODE = (
    "torch.nn.functional",
    "vllm._custom_ops",
    "vllm.kernels",
    "vllm.model_executor.kernels",
    "vllm.model_executor.layers",
    "vllm.model_executor.model_loader",
    "vllm.v1.attention",
)
"""Modules whose functions any model may call."""
_AFTER_KV = re.compile(r"^_?(compute_logits|sample)")
_BESIDE_MODEL = re.compile(r"logits|sample|sleep|wake_up|shutdown|health|^profile$")
"""The methods of a worker that do not make its KV."""
_BUILDS = re.compile(r"__init__|(^|_)(re)?load|process_weights|^init_|^create_")
_STEPS = re.compile(r"execute_model|load_model|forward|preprocess|prepare_inputs|embed|execute_mm")
"""The methods of a worker and of its runner through which the model or its inputs pass."""
_IMPORTS = rb"""^[ \t]*(?:from|import) |(?:import_module|has_module|find_spec)\(\s*["']"""
_FUNCTIONS = (FunctionType, MethodType, functools.partial, type(functools.cache(len)), staticmethod, classmethod)
_FUNCTION_TYPES = frozenset(_FUNCTIONS)
_DATA = frozenset({bool, int, float, str, type(None), list, tuple, dict, set, torch.Tensor, torch.dtype})
"""Most attributes have these types. An engine inside a program searches before each call, so they are skipped first."""
_REMOTE = "transformers_modules"
_WITH_REMOTE_PART = "vllm.model_executor.models.nemotron_vl"
"""This model of vLLM takes its vision tower from remote code, and a model that ships with vLLM needs no setting."""


class Patch(NamedTuple):
    """A hook, a replaced method or function, or a class, of another package."""

    package: str
    place: str
    code: str = ""
    """The digest of a hook, or of a replacement in the model. Other code counts through `ForeignCode.counted`."""
    only_builds: bool = False
    """It runs while vLLM builds or loads a model, so it changes nothing later that a reading of the weights would miss."""

    def __str__(self) -> str:
        return f"code of {self.package} {'hooks or replaces' if self.code else 'runs in'} {self.place}"


class ForeignCode(NamedTuple):
    """What one rank has found."""

    patches: frozenset[Patch] = frozenset()
    counted: frozenset[tuple[str, str]] = frozenset()
    """Places and their digests. A platform's classes are among them, although they are no patches."""

    @classmethod
    def unknown(cls, cause: str) -> "ForeignCode":
        place = f"a part of the model, for all that is known ({cause})"
        return cls(frozenset({Patch("some package", place)}), frozenset({(place, "")}))


def code_facts(by_rank: Sequence[ForeignCode], weights_version: str | None) -> dict[str, str]:
    """The fact `code`, if the engine has foreign code.

    Raises:
        UnsupportedError: the engine has a patch, and no `weights_version` that names its effect.
    """
    patches = sorted({patch for found in by_rank for patch in found.patches})
    if patches and not weights_version:
        remedy = (
            f"{patches[0]}, and kvledger cannot tell what that does to the KV. If the effect is the same for all "
            "requests, set weights_version to a name that changes whenever the effect does"
        )
        raise UnsupportedError("weights_version", None, remedy)
    counted = {piece for found in by_rank for piece in found.counted} | {(p.place, p.code) for p in patches if p.code}
    # Stored keys have the empty list.
    return {"code": fingerprint({"code": sorted(counted), "values": []})} if counted else {}


def foreign_code(worker: Any) -> ForeignCode:
    """Runs in a rank that has built its model. It never raises."""
    if not hasattr(worker, "get_model"):
        return ForeignCode()
    try:
        search = _Search(worker)
        search.in_shared_code(only_called=False)
        search.in_start()
        search.in_remote_code()
    except Exception as error:  # noqa: BLE001 - an error in a rank would end the engine
        return ForeignCode.unknown(f"the search has failed with {error!r:.200}")
    return ForeignCode(frozenset(search.patches), frozenset(search.counted))


def running_patches(worker: Any) -> frozenset[Patch]:
    """The patches that can act on the next forward. A trainer may replace the methods that load weights at any time."""
    search = _Search(worker)
    search.in_shared_code(only_called=True)
    return frozenset(patch for patch in search.patches if not patch.only_builds)


class _Search:
    """Its constructor searches the model, its draft, and the steps of the worker."""

    def __init__(self, worker: Any) -> None:
        from vllm.platforms import current_platform

        self.patches: set[Patch] = set()
        self.counted: set[tuple[str, str]] = set()
        self._worker = worker
        platform = _package(type(current_platform).__module__)
        self._trusted = _TRUSTED | {platform}  # a platform is a part of the engine
        self._classes: set[type] = set()
        self._seen: set[int] = set()
        self._called: set[str] = set()
        """The names that the model's methods use, apart from those that build it."""
        for hooks in (nn.modules.module._global_forward_pre_hooks, nn.modules.module._global_forward_hooks):
            self._in_hooks("the forward of every module", hooks.values())
        self._callbacks: list[tuple[type, str, object]] = []
        for model in (worker.get_model(), getattr(worker, "get_draft_model", lambda: None)()):
            if isinstance(model, nn.Module):
                self._in_object(model)
        # vLLM passes a wrapper, which hands on the names of its worker.
        self._drivers = worker, getattr(worker, "worker", None), getattr(worker, "model_runner", None)
        for owner in self._drivers:
            self._in_steps(owner)
        self._in_callbacks()
        self._importers = {platform, *{_package(kind.__module__) for kind in self._classes} & {"transformers", _REMOTE}}
        allows_remote = any(kind.__module__ == _WITH_REMOTE_PART for kind in self._classes)
        for kind in self._classes:
            self._judge(kind.__module__, kind.__qualname__, allows_remote=allows_remote)

    def _judge(self, module: str, place: str, *, allows_remote: bool = True) -> None:
        """Code of this module is a patch, unless it belongs to the engine or to a library that the engine imports."""
        package = _package(module)
        is_foreign = not package.isidentifier() or all(self._is_foreign(package, one) for one in self._importers)
        if is_foreign or (package == _REMOTE and not allows_remote):
            self.patches.add(Patch(package, place))

    def _in_object(self, owner: object) -> None:
        """A module, or one of its helpers, such as an attention backend or a quantization method."""
        if id(owner) in self._seen:
            return
        self._seen.add(id(owner))
        kind = type(owner)
        if kind not in self._classes:
            for base in kind.__mro__:
                self._in_class(base)
        if isinstance(owner, nn.Module):
            if hooks := [*owner._forward_pre_hooks.values(), *owner._forward_hooks.values()]:
                self._in_hooks(f"{kind.__qualname__}.forward", hooks)
            for child in owner._modules.values():
                self._in_object(child)
        self._in_attributes(owner)

    def _in_attributes(self, owner: object) -> None:
        kind = type(owner)
        for name, value in getattr(owner, "__dict__", {}).items():
            if type(value) in _DATA or name in OF_EVERY_MODULE or _is_plain(value):
                continue
            if callable(value) and _has_method(kind, name):
                self._in_method(kind, name, value, is_strict=name == "forward")
            elif isinstance(value, _FUNCTIONS):
                self._callbacks.append((kind, name, value))
            elif _is_helper(type(value)):  # type: ignore[arg-type]  # classes are hashable
                self._in_object(value)

    def _in_callbacks(self) -> None:
        """A plugin's model may give its own function to a layer of vLLM, for example to choose experts."""
        plugins = {_package(kind.__module__) for kind in self._classes} - ENGINE_PACKAGES
        for kind, name, function in self._callbacks:
            modules = {module for module, _ in origins(function) if _package(module) not in self._trusted}
            if all(_package(module) in plugins for module in modules):
                own = (module for module in modules if not _is_library(_package(module), "vllm"))
                self.counted |= {(module, _digest(_source_of(module))) for module in own}
            else:
                self._in_method(kind, name, function)

    def _in_class(self, kind: type) -> None:
        if kind in self._classes or _package(kind.__module__) in sys.stdlib_module_names:
            return
        self._classes.add(kind)
        methods = _methods_of(kind)
        for name, method in methods.items():
            if not _is_plain(method):
                self._in_method(kind, name, method)
            if not _BUILDS.search(name):
                self._called.update(*(_names_in(function.__code__) for function in _chain(method)))
        if _package(kind.__module__) not in _TRUSTED and not _is_library(_package(kind.__module__), "vllm"):
            self._count(kind)

    def _count(self, kind: type) -> None:
        texts = [text for method in _methods_of(kind).values() for _, text in origins(method)]
        self.counted.add((f"{kind.__module__}.{kind.__qualname__}", _digest(_source_of(kind.__module__), *texts)))

    def _in_steps(self, owner: object) -> None:
        for kind in type(owner).__mro__:
            for name, method in _methods_of(kind).items():
                if _STEPS.search(name):
                    self._in_method(kind, name, method)
        for name, value in getattr(owner, "__dict__", {}).items():
            if _STEPS.search(name) and callable(value) and _has_method(type(owner), name):
                self._in_method(type(owner), name, value)

    def _in_hooks(self, place: str, hooks: Iterable[object]) -> None:
        for hook in hooks:
            for module, text in origins(hook):
                if _package(module) not in self._trusted - sys.stdlib_module_names:
                    self.patches.add(Patch(_package(module), place, _digest(text)))

    def _in_method(self, kind: type, name: str, method: object, *, is_strict: bool = False) -> None:
        if _AFTER_KV.search(name):
            return
        own = {_package(base.__module__) for base in kind.__mro__}
        for module, text in origins(method):
            package = _package(module)
            if package not in own and self._is_foreign(package, None if is_strict else kind.__module__):
                place = f"{kind.__qualname__}.{name}"
                self.patches.add(Patch(package, place, _digest(text), bool(_BUILDS.search(name))))

    def _is_foreign(self, package: str, holder: str | None) -> bool:
        """`holder` is the module in which the code was found. What it imports or decorates by itself is not foreign."""
        if package in self._trusted or not package.isidentifier():  # compilers make code without a module
            return False
        return (holder is None or not _is_library(package, holder)) and package not in _platform_plugins()

    def in_shared_code(self, *, only_called: bool) -> None:
        """Searches the functions of the modules that the model's classes come from, or may call."""
        homes = {kind.__module__ for kind in self._classes if _package(kind.__module__) in ENGINE_PACKAGES}
        for home in homes.union(_shared_modules(len(sys.modules))):
            scope = getattr(sys.modules.get(home), "__dict__", {})
            for name in scope.keys() & self._called if only_called else list(scope):
                if type(function := scope[name]) in _FUNCTION_TYPES and not _is_plain(function):
                    self._in_function(home, name, function, is_called=name in self._called)

    def in_start(self) -> None:
        """Searches the loader, the worker and the runner, and the classes that configure the model or prepare its media."""
        from vllm.model_executor.model_loader import _LOAD_FORMAT_TO_MODEL_LOADER
        from vllm.transformers_utils.config import get_config_parser

        config = self._worker.vllm_config
        for leaf in (_LOAD_FORMAT_TO_MODEL_LOADER[config.load_config.load_format], *map(type, self._drivers)):
            for place, kind in enumerate(leaf.__mro__):
                if not self._is_foreign(_package(kind.__module__), "vllm"):
                    for name, method in _methods_of(kind).items():
                        if not (_BESIDE_MODEL.search(name) or _is_plain(method)):
                            self._in_function(kind.__module__, f"{kind.__qualname__}.{name}", method, is_called=False)
                elif _overrides(kind, leaf.__mro__[place:]):  # a worker extension acts only when it is called
                    self._judge(kind.__module__, kind.__qualname__)
                    if _overrides(kind, kind.__mro__):
                        self._count(kind)
        model = config.model_config
        parser = get_config_parser("hf" if model.config_format == "auto" else model.config_format)
        media = getattr(self._worker.get_model(), "_processor_factory", None)
        for kind in (type(model.hf_config), type(parser), *((media.processor, media.info) if media else ())):
            self._judge(kind.__module__, getattr(kind, "__qualname__", "a processor"))

    def _in_function(self, home: str, name: str, function: object, *, is_called: bool) -> None:
        for module, text in origins(function):
            is_foreign = self._is_foreign(_package(module), home)
            if is_foreign and is_called:
                self.patches.add(Patch(_package(module), f"{home}.{name}", _digest(text)))
            elif is_foreign:
                self._judge(module, f"{home}.{name}")
                if not (name.endswith(".load_weights") and _only_observes(function)):
                    self.counted.add((name, _digest(_source_of(module), text)))

    def in_remote_code(self) -> None:
        """Transformers runs copies of a model's own code. They may come from another repository, and people edit them."""
        model = self._worker.vllm_config.model_config
        remote = [kind for kind in (*self._classes, type(model.hf_config)) if _package(kind.__module__) == _REMOTE]
        methods = (method for kind in remote for method in _methods_of(kind).values())
        files = {Path(function.__code__.co_filename) for method in methods for function in _chain(method)}
        homes = [home for home in folders_of(model) if home is not None] if remote else []
        for folder in {file.parent for file in files if _REMOTE in file.parts}:
            for copy in folder.glob("*.py"):
                originals = [digest_of(home / copy.name) for home in homes if (home / copy.name).is_file()]
                if copy.stat().st_size and (digest := digest_of(copy)) not in originals:
                    self.counted.add((copy.name, digest))


@functools.lru_cache(maxsize=1)
def _shared_modules(_loaded_modules: int) -> list[str]:
    return [name for name in list(sys.modules) if name.startswith(_SHARED_CODE)]


def _package(module: str) -> str:
    return module.partition(".")[0]


def _has_method(kind: type, name: str) -> bool:
    return any(isinstance(vars(base).get(name), _FUNCTIONS) for base in kind.__mro__)


def _methods_of(kind: type) -> dict[str, Any]:
    """The methods that the class itself has. Libraries generate most special methods, and no forward depends on those."""
    values = {name: _function_in(value) for name, value in vars(kind).items()}
    return {
        name: value
        for name, value in values.items()
        if (isinstance(value, _FUNCTIONS) or (name.startswith("forward") and callable(value)))
        and (not name.startswith("__") or name in ("__init__", "__call__"))
    }


def _function_in(value: object) -> object:
    if isinstance(value, property):
        return value.fget
    return value.func if isinstance(value, functools.partialmethod) else value


@functools.cache
def _is_helper(kind: type) -> bool:
    """Other objects of the engine and its libraries are data, configurations and connections."""
    package = _package(kind.__module__)
    if issubclass(kind, nn.Module) or kind.__module__.startswith(LAYER_CODE):
        return True
    return package not in _TRUSTED and not issubclass(kind, (type, ModuleType)) and not _is_library(package, "vllm")


def _is_plain(function: Any) -> bool:
    """A quick answer for most functions: the engine has defined them, and they wrap nothing."""
    if type(function) is MethodType:
        function = function.__func__
    return (
        type(function) is FunctionType
        and "__wrapped__" not in function.__dict__
        and function.__globals__.get("__name__", "").startswith(("vllm.", "torch."))
    )


def _chain(function: Any) -> Iterator[Any]:
    """The function and all that it wraps, as far as they have code."""
    while function is not None:
        if isinstance(function, (FunctionType, MethodType)) and hasattr(function, "__code__"):
            yield function
        function = function.func if isinstance(function, functools.partial) else getattr(function, "__wrapped__", None)


@functools.cache
def _names_in(code: CodeType) -> frozenset[str]:
    inner = (_names_in(value) for value in code.co_consts if isinstance(value, CodeType))
    return frozenset(code.co_names).union(*inner)


def _overrides(kind: type, bases: Iterable[type]) -> bool:
    """Whether a worker's or a loader's class hides a method that vLLM has in these bases, and that may affect the KV."""
    of_vllm = {name for base in bases if _package(base.__module__) == "vllm" for name in vars(base)}
    return any(name in of_vllm and not _BESIDE_MODEL.search(name) for name in _methods_of(kind))


def _only_observes(method: Any) -> bool:
    """Whether a wrapper only passes its arguments on, as a timer does. Stored keys lack the digest of such a wrapper."""
    if not isinstance(method, FunctionType) or method.__code__.co_argcount or method.__code__.co_cellvars:
        return False
    loaded = [one.argval for one in dis.get_instructions(method) if one.opname.startswith("LOAD_FAST")]
    return all(loaded.count(name) == 1 for name in method.__code__.co_varnames[:2])


@functools.cache
def _is_library(package: str, holder: str) -> bool:
    """Whether vLLM, or the package of the module `holder`, imports this package in a module that has been loaded."""
    if package == "__main__":
        return False
    statement = re.compile(rb"(?:%s)%s\b" % (_IMPORTS, re.escape(package).encode()), re.MULTILINE)
    importers = [name for name in list(sys.modules) if _package(name) in ("vllm", _package(holder))]
    sources = (_source_of(name) for name in [holder, *importers])
    return any(package.encode() in source and statement.search(source) for source in sources)


@functools.cache
def _platform_plugins() -> frozenset[str]:
    """A platform may borrow the operators of another platform's plugin."""
    return frozenset(_package(entry.module) for entry in importlib.metadata.entry_points(group="vllm.platform_plugins"))


def _source_of(module: str) -> bytes:
    """A program's main file has much that changes from one run to the next, so only its functions count."""
    file = vars(sys.modules[module]).get("__file__") if sys.modules.get(module) and module != "__main__" else None
    return Path(file).read_bytes() if file and file.endswith(".py") and Path(file).is_file() else b""


def _digest(*parts: str | bytes) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
