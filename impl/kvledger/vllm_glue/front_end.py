"""The patches of vLLM's front end and its configuration. No connector exists there, and so no hook runs."""

import copy
import functools
import inspect
import logging
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

logger = logging.getLogger(__name__)


@functools.cache
def on_engine_config(callback: Callable[[Any], None]) -> None:
    """Call back with vLLM's finished configuration, in the process that starts an engine.

    vLLM builds connectors only after the weights have loaded. But `vllm serve` and `LLM` both load plugins, and then call
    `create_engine_config`.
    """
    from vllm.engine.arg_utils import EngineArgs

    create = EngineArgs.create_engine_config

    @functools.wraps(create)
    def create_and_tell(*args: Any, **kwargs: Any) -> Any:
        vllm_config = create(*args, **kwargs)
        callback(vllm_config)
        return vllm_config

    EngineArgs.create_engine_config = create_and_tell


@functools.cache
def before_config_checks(callback: Callable[[Any], None]) -> None:
    """Call back with each new configuration, before vLLM checks it and fills it in."""
    from vllm.config import VllmConfig

    finish = VllmConfig.__post_init__

    @functools.wraps(finish)
    def tell_and_finish(vllm_config: Any, *args: Any, **kwargs: Any) -> Any:
        callback(vllm_config)
        return finish(vllm_config, *args, **kwargs)

    VllmConfig.__post_init__ = tell_and_finish


@functools.cache
def allow_expandable_segments(is_exempt: Callable[[Any], bool]) -> None:
    """vLLM refuses each connector beside PyTorch's expandable segments, unless its cumem allocator is on (contract G45).

    For an exempt configuration, that check gets a copy which names the allocator. So the environment stays as it is, and
    the check still refuses whatever else it finds. Every process needs this, because each may check a configuration again.
    """
    from vllm.config import VllmConfig

    verify = getattr(VllmConfig, "_verify_kv_transfer_compat", None)
    if verify is None:  # the plugin must not stop an engine that has no connector
        return

    @functools.wraps(verify)
    def verify_a_copy(vllm_config: Any, *args: Any, **kwargs: Any) -> Any:
        if vllm_config.model_config is not None and is_exempt(vllm_config):
            vllm_config = copy.copy(vllm_config)
            vllm_config.model_config = copy.copy(vllm_config.model_config)
            vllm_config.model_config.enable_cumem_allocator = True
        return verify(vllm_config, *args, **kwargs)

    VllmConfig._verify_kv_transfer_compat = verify_a_copy  # noqa: SLF001


@functools.cache
def add_middleware(middleware: type) -> bool:
    """Put this middleware into the HTTP server that this process builds later (contract G54). False if it has no such server.

    It becomes the innermost one, so it sees no request that the API key or an operator's own middleware has turned away.
    """
    launcher: Any = sys.modules.get("vllm.entrypoints.launchers.app")
    if launcher is None:
        return False
    add_others = launcher.init_entrypoints_middleware

    @functools.wraps(add_others)
    def add_ours_first(options: Any, app: Any, *args: Any, **kwargs: Any) -> Any:
        app.add_middleware(middleware)
        return add_others(options, app, *args, **kwargs)

    launcher.init_entrypoints_middleware = add_ours_first
    return True


def filter_config_files(parser_class: Any, keep: Callable[[list[str]], list[str]]) -> None:
    """Only the command `kvledger` installs this patch and the next."""
    read = parser_class.load_config_file
    parser_class.load_config_file = lambda parser, path: keep(read(parser, path))


def before_the_server(command_class: Any, adjust: Callable[[Any], None]) -> None:
    """vLLM's command parses the arguments once more, so only its sub-command sees the options that count."""
    start_server = command_class.cmd

    def adjust_and_start(options: Any) -> None:
        adjust(options)
        start_server(options)

    command_class.cmd = staticmethod(adjust_and_start)


def watch_media(named: Callable[..., None], mark_of: Callable[[Sequence[str]], str], header: str) -> None:
    """Call `named(name, by_content=…)` for each media item, and send each request's mark in this header (contract G24)."""
    try:
        _watch_renderer(named)
        _watch_embeddings(named)
        _mark_requests(mark_of, header)
    except (ImportError, AttributeError) as error:
        logger.warning(
            "kvledger cannot see how this vLLM names media (%s). Requests with media are neither stored nor loaded, unless "
            "trust_media_names is set",
            error,
        )


def _without_name(uuids: Mapping[str, Sequence[str | None]], modality: str, items: int) -> Iterable[bool]:
    """For each item of the modality, whether the caller gave it no name."""
    if len(given := uuids.get(modality) or ()) == items:
        return [name is None for name in given]
    # Some models derive items from those of another modality, such as the audio of a video.
    return [not _names(uuids)] * items


def _names(uuids: Mapping[str, Sequence[str | None]]) -> list[str]:
    return [name for names in uuids.values() for name in names or () if name is not None]


def _watch_renderer(named: Callable[..., None]) -> None:
    from PIL.Image import Image
    from vllm.multimodal.hasher import _get_image_id_bytes
    from vllm.multimodal.parse import parse_mm_uuids
    from vllm.renderers.base import BaseRenderer
    from vllm.utils.jsontree import json_iter_leaves

    original = BaseRenderer._process_multimodal  # noqa: SLF001
    signature = inspect.signature(original)
    if not {"mm_data", "mm_uuids"} <= signature.parameters.keys():
        raise AttributeError(f"_process_multimodal has the arguments {list(signature.parameters)}")

    @functools.wraps(original)
    def process_multimodal(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        uuids = parse_mm_uuids(given.get("mm_uuids"))
        for name in _names(uuids):  # first: a call that fails may leave its items in vLLM's cache
            named(str(name), by_content=False)
        result = original(*args, **kwargs)
        items = (getattr(item, "media", item) for item in json_iter_leaves(dict(given["mm_data"])))
        named_in_exif = any(isinstance(item, Image) and _get_image_id_bytes(item) for item in items)
        for modality, names in result["mm_hashes"].items():
            for name, unnamed in zip(names, _without_name(uuids, modality, len(names)), strict=True):
                named(str(name), by_content=unnamed and not named_in_exif)
        return result

    BaseRenderer._process_multimodal = process_multimodal  # noqa: SLF001


def _watch_embeddings(named: Callable[..., None]) -> None:
    """Prompt embeddings beside media become items, too. vLLM hashes them outside `_process_multimodal`."""
    from vllm.multimodal.hasher import MultiModalHasher

    original = MultiModalHasher.hash_kwargs.__func__

    @functools.wraps(original)
    def hash_kwargs(*args: Any, **kwargs: Any) -> Any:
        name = original(*args, **kwargs)
        if kwargs.keys() == {"prompt_embeds"}:
            named(name, by_content=True)
        return name

    MultiModalHasher.hash_kwargs = classmethod(hash_kwargs)


def _mark_requests(mark_of: Callable[[Sequence[str]], str], header: str) -> None:
    from vllm.v1.engine.input_processor import InputProcessor

    original = InputProcessor.process_inputs

    @functools.wraps(original)
    def process_inputs(*args: Any, **kwargs: Any) -> Any:
        request = original(*args, **kwargs)
        if request.mm_features:
            mark = mark_of([item.mm_hash or item.identifier for item in request.mm_features])
            request.trace_headers = {**(request.trace_headers or {}), header: mark}
        return request

    InputProcessor.process_inputs = process_inputs


@functools.cache
def on_metrics_without_connector(build: Callable[..., Any]) -> None:
    """Call `build` in place of a connector's `build_prom_metrics`, for each engine that has no connector."""
    from prometheus_client import Counter, Gauge, Histogram
    from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorProm

    initialize = KVConnectorProm.__init__

    @functools.wraps(initialize)
    def initialize_and_build(self: Any, vllm_config: Any, *labels: Any) -> None:
        initialize(self, vllm_config, *labels)
        if vllm_config.kv_transfer_config is None:
            types = {Gauge: self._gauge_cls, Counter: self._counter_cls, Histogram: self._histogram_cls}
            self.prom_metrics = build(vllm_config, types, *labels)

    KVConnectorProm.__init__ = initialize_and_build
