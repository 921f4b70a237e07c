"""Joins the local store of the moment. If the store has ended, its successor has another address."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

from kvledger.keys import DEFAULT_TENANT, is_tenantless
from kvledger.local_store.attachment import LocalStore
from kvledger.mooncake.client import StoreClient, completed
from kvledger.mooncake.join import ConnectStore
from kvledger.settings.storage import ClientSettings

logger = logging.getLogger(__name__)


def rejoining(connect: ConnectStore, attachment: LocalStore) -> ConnectStore:
    """Like `connect`, but starts the next store if need be."""

    def connect_to_current(
        settings: ClientSettings, *, segment_bytes: int, buffer_bytes: int, name: str
    ) -> StoreClient:
        if not attachment.alive():
            attachment.renew(settings.written)
            logger.warning(
                "kvledger %s: the local store had ended, with all that was only in its memory; joined the next one at %s",
                name,
                attachment.master_address,
            )
        there = replace(settings, master_server_address=attachment.master_address)
        client = connect(there, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name)
        if settings.written.tenant_id != DEFAULT_TENANT:
            return cast("StoreClient", _WithoutDefaultTenant(completed(client)))
        return client

    return connect_to_current


class _WithoutDefaultTenant:
    """A client that finds no tenantless key. The local store's master ignores tenants, and those keys are the default tenant's."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client

    def exists(self, keys: list[str]) -> list[int]:
        return _ask_for_own(self._client.exists, keys)

    def probe(self, keys: list[str]) -> list[int]:
        return _ask_for_own(self._client.probe, keys)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def _ask_for_own(ask: Callable[[list[str]], list[int]], keys: list[str]) -> list[int]:
    own = [key for key in keys if not is_tenantless(key)]
    answers = dict(zip(own, ask(own), strict=True))
    return [answers.get(key, 0) for key in keys]
