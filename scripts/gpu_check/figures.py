"""How a part reports: one JSON line per figure, written at once, so that a later crash loses nothing."""

import contextlib
import json
import traceback
from collections.abc import Iterator
from typing import Any


def emit(name: str, status: str = "ok", **fields: Any) -> None:
    """`status` is "ok", "failed", "needs a GPU" or "skipped"."""
    rounded = {key: float(f"{value:.4g}") if isinstance(value, float) else value for key, value in fields.items()}
    print(json.dumps({"figure": name, "status": status, **rounded}), flush=True)


@contextlib.contextmanager
def figure(name: str, **fields: Any) -> Iterator[dict[str, Any]]:
    """The block adds its results to the fields. An exception fails this figure only."""
    try:
        yield fields
    except Exception as error:  # noqa: BLE001 - the next figure may still work
        traceback.print_exc()
        fields.update(status="failed", error=f"{type(error).__name__}: {error!s:.600}")
    emit(name, **fields)
