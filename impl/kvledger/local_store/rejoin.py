"""Joins the local store of the moment. If the store has ended, its successor has another address."""

import logging
from dataclasses import replace

from kvledger.local_store.attachment import LocalStore
from kvledger.mooncake.client import StoreClient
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
        return connect(there, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name)

    return connect_to_current
