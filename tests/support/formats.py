"""Objects of format 1, which no engine of today writes."""

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from kvledger.keys import RETIRED, KeySpace


def writing_format_1() -> AbstractContextManager[Any]:
    """An engine that is built meanwhile stores its blocks as release 0.1 did with `integrity: off`."""

    def key_space(**fields: Any) -> KeySpace:
        return KeySpace(**fields | {"format": RETIRED})

    return mock.patch("kvledger.identity.namespace.KeySpace", key_space)
