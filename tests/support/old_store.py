"""The old store of an upgrade on a client of the test. Real stores cannot give each answer that a test asks for."""

from typing import Any
from unittest import mock

from kvledger.settings.storage import Storage
from kvledger.tiers.old_store import OldStore
from tests.support.watched import DEFAULTS


class JoinedStore(OldStore):
    """Its master always answers. Close its wrapper, because a failure starts the watch."""

    def __init__(self, client: Any) -> None:
        super().__init__(Storage(settings=DEFAULTS), lambda _: client)
        with mock.patch("kvledger.tiers.old_store.master_answers"):
            super().open()

    def open(self) -> list[str]:
        return []
