"""The patches that tell when vLLM reads a model's files, and where it has found them. No connector exists at that time."""

import functools
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any


@functools.cache
def around_model_config(context: Callable[[Any], AbstractContextManager[None]]) -> None:
    """Let each new ModelConfig read its files within this context."""
    from vllm.config import ModelConfig

    finish = ModelConfig.__post_init__

    @functools.wraps(finish)
    def finish_in_context(model: Any, *args: Any, **kwargs: Any) -> Any:
        with context(model):
            return finish(model, *args, **kwargs)

    ModelConfig.__post_init__ = finish_in_context


@functools.cache
def before_load(callback: Callable[[Any], None]) -> None:
    """Call back with the configuration in each rank, before it loads its model."""
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    init_device = WorkerWrapperBase.init_device

    @functools.wraps(init_device)
    def init_and_tell(wrapper: Any, *args: Any, **kwargs: Any) -> Any:
        result = init_device(wrapper, *args, **kwargs)
        callback(wrapper.vllm_config)
        return result

    WorkerWrapperBase.init_device = init_and_tell


def is_unwatched() -> bool:
    """Whether vLLM has loaded its plugins in this process, but not that of kvledger."""
    from vllm import plugins

    return bool(plugins.plugins_loaded) and not before_load.cache_info().currsize


@functools.cache
def on_weight_files(callback: Callable[[str, str, Iterable[str]], None]) -> None:
    """Call back with a model's name, its folder and its files, whenever vLLM's default loader has found weights."""
    from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

    prepare = DefaultModelLoader._prepare_weights  # noqa: SLF001 - no public call tells which files vLLM reads

    @functools.wraps(prepare)
    def prepare_and_tell(loader: Any, model_name_or_path: str, subfolder: str | None, *args: Any, **kwargs: Any) -> Any:
        found = prepare(loader, model_name_or_path, subfolder, *args, **kwargs)
        folder, files, *_ = found
        callback(model_name_or_path, folder.removesuffix(subfolder or ""), files)
        return found

    DefaultModelLoader._prepare_weights = prepare_and_tell  # noqa: SLF001
