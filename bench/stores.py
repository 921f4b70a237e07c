"""Mooncake's client, with notes of what was stored.

Both connectors find it by the import that they do anyway, and call it as they call Mooncake.
"""

import contextlib
from collections.abc import Callable
from typing import Any
from unittest import mock

LONG_QUEUE = {"MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER": "65535"}
"""With Mooncake's default queue, the in-tree connector cannot load more than about 64 blocks of 32 layers over TCP."""


def counted(real: Any, stored: set[str]) -> type:
    """Mooncake's client class, which notes the keys of what was stored."""

    def noting(name: str) -> Callable[..., Any]:
        def put(self: Any, keys: list[str], *arguments: Any) -> Any:
            answers = getattr(real, name)(self, keys, *arguments)
            stored.update(key for key, answer in zip(keys, answers, strict=True) if answer == 0)
            return answers

        return put

    return type("CountedStore", (real,), {name: noting(name) for name in dir(real) if name.startswith("batch_put")})


def installed(store_class: type) -> contextlib.AbstractContextManager[Any]:
    """Clients made inside the block are of this class."""
    return mock.patch("mooncake.store.MooncakeDistributedStore", store_class)
