"""Resolved settings, for the tests of a part that gets them from an engine."""

from kvledger.settings.loading import load_settings
from kvledger.settings.storage import LOOPBACK, ClientSettings, Storage


def storage_of(values=None) -> Storage:
    """With these settings alone, and no running store."""
    return Storage.at_master(load_settings(values or {}, {}))


def client_at(master_address: str, **values) -> ClientSettings:
    """For a client of a store on this host."""
    return storage_of({"master_server_address": master_address, "local_hostname": LOOPBACK} | values).client()
