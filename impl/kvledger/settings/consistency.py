"""Checks that the settings fit together. `config_values.py` checks each value alone."""

import dataclasses

from kvledger.errors import ConfigError
from kvledger.settings import config_values
from kvledger.settings.config import Settings
from kvledger.settings.paths import folder_path


def consistent(settings: Settings) -> Settings:
    """The settings with what follows from them. Raises ConfigError if two settings contradict each other."""
    old, _, new = (settings.master_server_address or "").rpartition(config_values.UPGRADE_WORD)
    if old:
        settings = dataclasses.replace(settings, old_master_address=old, master_server_address=new)
    settings = _check_store(settings)
    _check_transfers(settings)
    return settings


def _refuse(settings: Settings, field: str, remedy: str) -> ConfigError:
    return ConfigError(field, settings.written(field), remedy, settings.sources.get(field, "default"))


def _check_store(settings: Settings) -> Settings:
    if settings.uses_local_store:
        _check_local_store(settings)
    elif settings.has_auto_size:
        settings = _without_auto_size(settings)
    elif settings.global_segment_size == 0 and "mode" not in settings.sources:
        # The files of Mooncake and SGLang have no mode: there a size of 0 says that others own the memory.
        sources = {**settings.sources, "mode": "global_segment_size is 0"}
        return dataclasses.replace(settings, mode="standalone-store", sources=sources)
    if settings.mode == "standalone-store":
        # The in-tree connector accepts a size here and ignores it; so do we, that a user can switch by one word.
        sources = {**settings.sources, "global_segment_size": "0 in mode standalone-store"}
        return dataclasses.replace(settings, global_segment_size=0, sources=sources)
    if not settings.global_segment_size:
        raise _refuse(
            settings,
            "global_segment_size",
            "use a size above 0, or mode 'standalone-store' where others own the memory",
        )
    return settings


def _without_auto_size(settings: Settings) -> Settings:
    """With a master, an owner knows no engine's cache, and a rank does not know what other ranks take of its host."""
    why = "auto sizes only the local store, and master_server_address is set"
    if settings.mode != "standalone-store":
        remedy = f"{why}; name the memory that each `kvledger store` or rank gives, such as 64GiB"
        raise _refuse(settings, "global_segment_size", remedy)
    source = settings.sources["global_segment_size"]
    line = f"global_segment_size = 'auto' ({source}): ignored, {why}; give the memory owners a size"
    return dataclasses.replace(settings, has_auto_size=False, ignored=(*settings.ignored, line))


def _check_local_store(settings: Settings) -> None:
    """Without a master address the store is a daemon on this host, over loopback TCP."""
    only_external = {
        "mode": settings.mode == "standalone-store",
        "protocol": settings.protocol != "tcp",
        "metadata_server": settings.metadata_server != config_values.P2P_HANDSHAKE,
    }
    for field, wrong in only_external.items():
        if wrong:
            raise _refuse(
                settings, field, "this needs a Mooncake cluster; set master_server_address to its master, or remove it"
            )
    if (
        settings.ssd_tier_dir
        and settings.disk_dir
        and folder_path(settings.ssd_tier_dir) == folder_path(settings.disk_dir)
    ):
        remedy = "ssd_tier_dir names the same directory, and the local store would convert the tier's files; use two directories"
        raise _refuse(settings, "disk_dir", remedy)


def _check_transfers(settings: Settings) -> None:
    if settings.device_name and settings.device_name_per_gpu:
        other = f"device_name = {settings.device_name!r} ({settings.sources['device_name']})"
        raise _refuse(settings, "device_name_per_gpu", f"{other} is set, too; remove one of the two settings")
    if settings.staging_bytes < settings.max_batch_bytes:
        raise _refuse(
            settings, "staging_bytes", f"use at least max_batch_bytes ({settings.max_batch_bytes}), or lower that"
        )
    if settings.secret_file is not None and settings.transfer_mode == "direct":
        remedy = (
            "direct transfers cannot encrypt KV, and secret_file is set; remove transfer_mode, or set it to 'staged'"
        )
        raise _refuse(settings, "transfer_mode", remedy)
    if settings.integrity == "crc32c" and settings.is_direct:
        raise _refuse(
            settings,
            "integrity",
            "direct transfers do not pass memory where a checksum could be made or compared; set transfer_mode to "
            "'staged', or integrity to 'on'",
        )
    if settings.lookup_wait_s > settings.lookup_timeout_s:
        raise _refuse(
            settings, "lookup_wait_s", f"use at most lookup_timeout_s ({settings.lookup_timeout_s:g}), or raise that"
        )
