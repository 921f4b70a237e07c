"""Checks that the settings fit together. `config_values.py` checks each value alone."""

from kvledger.settings import config_values
from kvledger.settings.config import Settings
from kvledger.settings.paths import folder_path

NO_AUTO_SIZE = "auto sizes only the local store, and master_server_address is set"
"""With a master, a storage node knows no engine's cache, and a rank does not know what other ranks take of its host."""


def check_consistency(settings: Settings) -> None:
    """Raise ConfigError if two settings contradict each other."""
    if settings.uses_local_store:
        _check_local_store(settings)
    if settings.mode != "standalone-store":  # the in-tree connector ignores the size in that mode, and so do we
        # The files of Mooncake and SGLang have no mode: there a size of 0 says that others own the memory.
        _check_size(settings, may_be_zero=not settings.uses_local_store and "mode" not in settings.sources)
    _check_transfers(settings)


def check_storage_node(settings: Settings) -> None:
    """Raise ConfigError if `kvledger store` cannot run with these settings. It contributes memory in any `mode`."""
    _check_size(settings, may_be_zero=False)
    if not settings.uses_local_store and settings.disk_dir and not settings.ssd_tier_dir:
        remedy = (
            "a storage node has no disk tier; for Mooncake's SSD tier, rename the setting to ssd_tier_dir, which keeps the "
            "files. If disk_dir is meant for the engines, leave it out here"
        )
        raise settings.refusal("disk_dir", remedy)


def _check_size(settings: Settings, *, may_be_zero: bool) -> None:
    if settings.has_auto_size and not settings.uses_local_store:
        remedy = f"{NO_AUTO_SIZE}; name the memory that each `kvledger store` or rank gives, such as 64GiB"
        raise settings.refusal("global_segment_size", remedy)
    if not settings.segment_bytes and not may_be_zero:
        remedy = "use a size above 0, or mode 'standalone-store' where others own the memory"
        raise settings.refusal("global_segment_size", remedy)


def _check_local_store(settings: Settings) -> None:
    """Without a master address the store is a daemon on this host, over loopback TCP."""
    only_external = {
        "mode": settings.mode == "standalone-store",
        "protocol": settings.protocol != "tcp",
        "metadata_server": settings.metadata_server != config_values.P2P_HANDSHAKE,
    }
    for field, wrong in only_external.items():
        if wrong:
            raise settings.refusal(
                field, "this needs a Mooncake cluster; set master_server_address to its master, or remove it"
            )
    if (
        settings.ssd_tier_dir
        and settings.disk_dir
        and folder_path(settings.ssd_tier_dir) == folder_path(settings.disk_dir)
    ):
        remedy = "ssd_tier_dir names the same directory, and the local store would convert the tier's files; use two directories"
        raise settings.refusal("disk_dir", remedy)


def _check_transfers(settings: Settings) -> None:
    if settings.device_name and settings.device_name_per_gpu:
        other = f"device_name = {settings.device_name!r} ({settings.sources['device_name']})"
        raise settings.refusal("device_name_per_gpu", f"{other} is set, too; remove one of the two settings")
    if settings.staging_bytes < settings.max_batch_bytes:
        raise settings.refusal(
            "staging_bytes", f"use at least max_batch_bytes ({settings.max_batch_bytes}), or lower that"
        )
    if settings.secret_file is not None and settings.transfer_mode == "direct":
        remedy = (
            "direct transfers cannot encrypt KV, and secret_file is set; remove transfer_mode, or set it to 'staged'"
        )
        raise settings.refusal("transfer_mode", remedy)
    if settings.store_secret_file is not None and settings.asks_for_direct:
        remedy = (
            "direct transfers cannot encrypt KV, and store_secret names a file; remove transfer_mode, or set "
            "store_secret to 'off' if you trust everybody who can reach the store"
        )
        raise settings.refusal("transfer_mode", remedy)
    if settings.integrity == "crc32c" and settings.asks_for_direct:
        raise settings.refusal(
            "integrity",
            "direct transfers do not pass memory where a checksum could be made or compared; set transfer_mode to "
            "'staged', or integrity to 'on'",
        )
    if settings.lookup_wait_s > settings.lookup_timeout_s:
        raise settings.refusal(
            "lookup_wait_s", f"use at most lookup_timeout_s ({settings.lookup_timeout_s:g}), or raise that"
        )
