"""`vllm.general_plugins` entry point: makes the connector known under its own name in every vLLM process."""

import contextlib
import logging
import sys
from typing import Any

from kvledger.settings import NAME
from kvledger.vllm_glue.front_end import on_engine_config

__all__ = ["NAME", "register"]


def register() -> None:
    """Register the connector with vLLM's factory, once per process."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    with contextlib.suppress(ValueError):  # the name is registered already
        KVConnectorFactory.register_connector(NAME, "kvledger.connector", NAME)
    if "vllm.engine.arg_utils" in sys.modules:  # other processes start no engine, and need not import it
        on_engine_config(_check_engine)


def _check_engine(vllm_config: Any) -> None:
    for connector, own in _own_connectors(vllm_config.kv_transfer_config):
        connector.check_engine(vllm_config, own)


def _own_connectors(transfer: Any) -> list[tuple[Any, Any]]:
    """Each class of kvledger in a transfer configuration, with its own part. A subclass may have any name and module."""
    from vllm.config import KVTransferConfig
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    if transfer is None or not transfer.is_kv_transfer_instance:
        return []
    if transfer.kv_connector == "MultiConnector":
        children = transfer.kv_connector_extra_config.get("connectors", ())
        return [found for child in children for found in _own_connectors(KVTransferConfig(**child))]
    if transfer.kv_connector != NAME and not transfer.kv_connector_module_path:
        return []
    try:
        connector = KVConnectorFactory.get_connector_class(transfer)
    except ImportError:  # perhaps only the hosts of the ranks have this module
        return []
    is_own = any(base.__module__ == "kvledger.connector" for base in connector.__mro__)
    return [(connector, transfer)] if is_own else []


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
