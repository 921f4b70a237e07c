"""`vllm.general_plugins` entry point: makes the connector known under its own name in every vLLM process."""

import contextlib
import logging
import os
import sys
from typing import Any

from kvledger.errors import KvledgerError, SetupError
from kvledger.identity import loaded_files
from kvledger.settings import NAME
from kvledger.settings.config import Settings
from kvledger.settings.place import settings_here
from kvledger.settings.transfer_config import expandable_variable, moves_nothing
from kvledger.vllm_glue import loading, retention_fields
from kvledger.vllm_glue.front_end import allow_expandable_segments, before_config_checks, on_engine_config
from kvledger.vllm_glue.interface import check_rank_names

__all__ = ["NAME", "register"]


def register() -> None:
    """Register the connector with vLLM's factory, once per process."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    with contextlib.suppress(ValueError):  # the name is registered already
        KVConnectorFactory.register_connector(NAME, "kvledger.connector", NAME)
    retention_fields.note_plugin()
    before_config_checks(_refuse_replacement)
    allow_expandable_segments(_checks_own_memory)
    loading.around_model_config(loaded_files.reading_config)
    loading.before_load(_watch_load)
    if "vllm.engine.arg_utils" in sys.modules:  # other processes start no engine, and need not import it
        on_engine_config(_check_engine)


def _check_engine(vllm_config: Any) -> None:
    for own in _single_connectors(vllm_config.kv_transfer_config):
        if connector := _own_class(own):
            connector.check_engine(vllm_config, own)
            if _settings_of(own).retention_fields:
                retention_fields.install()


def _settings_of(own: Any) -> Settings:
    try:
        return settings_here(own.kv_connector_extra_config, os.environ)
    except KvledgerError:  # the connector reports it, unless a subclass mends the settings first
        return Settings()


def _watch_load(vllm_config: Any) -> None:
    settings = None
    if own := next(filter(_own_class, _single_connectors(vllm_config.kv_transfer_config)), None):
        share_vllm_logging()
        check_rank_names()
        loading.on_weight_files(loaded_files.loader_found)
        settings = _settings_of(own)
        if moves_nothing(settings, own):
            settings = None
    loaded_files.begin_load(vllm_config, settings)


def _refuse_replacement(vllm_config: Any) -> None:
    """With this option vLLM overwrites the name of any configured connector, and says nothing."""
    size = getattr(vllm_config.cache_config, "kv_offloading_size", None)
    if size is not None and any(map(_own_class, _single_connectors(vllm_config.kv_transfer_config))):
        raise SetupError(
            field="kv_offloading_size",
            value=size,
            remedy="vLLM would replace kvledger with its own connector; remove this argument (--kv-offloading-size), "
            f"and to use both, put OffloadingConnector and {NAME} under MultiConnector",
        )


def _checks_own_memory(vllm_config: Any) -> bool:
    """Whether expandable segments are on, and only kvledger gets the KV cache. `check_allocator` then decides."""
    if expandable_variable(os.environ) is None:
        return False
    classes = [_own_class(one) for one in _single_connectors(vllm_config.kv_transfer_config)]
    # A subclass that takes the KV cache may register it with a network card of its own.
    return bool(classes) and all(one and is_inherited(one, "register_kv_caches") for one in classes)


def is_inherited(connector: type, name: str) -> bool:
    """Whether this class of kvledger has that method as `MooncakeLedgerConnector` has it."""
    return getattr(connector, name) is getattr(_own_base(connector), name)


def _own_base(connector: type) -> type | None:
    """`MooncakeLedgerConnector`, if the class derives from it. An import would check vLLM for engines without kvledger, too."""
    return next((base for base in connector.__mro__ if base.__module__ == "kvledger.connector"), None)


def _single_connectors(transfer: Any) -> list[Any]:
    """The configuration of each connector in a transfer configuration, apart from MultiConnector itself."""
    from vllm.config import KVTransferConfig

    if transfer is None or not transfer.is_kv_transfer_instance:
        return []
    if transfer.kv_connector != "MultiConnector":
        return [transfer]
    children = transfer.kv_connector_extra_config.get("connectors", ())
    return [found for child in children for found in _single_connectors(KVTransferConfig(**child))]


def _own_class(transfer: Any) -> Any:
    """The connector's class if it is kvledger's, or else None. A subclass may have any name and module."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    try:
        connector = KVConnectorFactory.get_connector_class(transfer)
    except KvledgerError:
        raise
    except Exception:  # noqa: BLE001 - perhaps only the ranks have this class; otherwise vLLM reports the error
        return None
    return connector if _own_base(connector) else None


class _ToVllm(logging.Handler):
    """Gives a line to the handlers that vLLM's logger has now, unless a handler of the root logger shows the line."""

    def emit(self, record: logging.LogRecord) -> None:
        if not any(record.levelno >= handler.level for handler in _root_handlers()):
            logging.getLogger("vllm").callHandlers(record)


def _root_handlers() -> list[logging.Handler]:
    """The root logger's handlers that get kvledger's lines and write them somewhere."""
    handlers = logging.getLogger().handlers if logging.getLogger("kvledger").propagate else []
    return [handler for handler in handlers if not isinstance(handler, logging.NullHandler)]


class _LevelOfVllm(int):
    """A level that kvledger has taken from vLLM, unlike a level that the user has set."""


def own_loggers() -> list[logging.Logger]:
    known = list(logging.root.manager.loggerDict.values())
    return [one for one in known if isinstance(one, logging.Logger) and one.name.partition(".")[0] == "kvledger"]


def share_vllm_logging() -> None:
    """Let kvledger's log lines appear where vLLM's do. The user's own level and handlers for `kvledger` stay.

    vLLM puts its handler on the logger `vllm` and none on the root, so other packages' INFO lines are lost.
    A logging file also disables all loggers that exist and that it does not name. So call this after vLLM has read the file.
    """
    ours, theirs = logging.getLogger("kvledger"), logging.getLogger("vllm")
    for logger in own_loggers():
        logger.disabled = False
    if not ours.handlers:
        ours.addHandler(_ToVllm())
    if ours.level == logging.NOTSET or isinstance(ours.level, _LevelOfVllm):
        root_shows_faults = any(max(one.level, logging.root.level) <= logging.WARNING for one in _root_handlers())
        ours.setLevel(logging.NOTSET if root_shows_faults else _LevelOfVllm(theirs.getEffectiveLevel()))
