"""How a test states that a setting is refused: by the fields of the error, not by its sentence."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import ANY

import pytest

from kvledger.errors import ConfigError


@contextmanager
def refuses(field: str, value: object = ANY, *, naming: str = "") -> Iterator[None]:
    """The block raises a ConfigError about this field and value. `naming` is a name that the remedy must have."""
    with pytest.raises(ConfigError) as caught:
        yield
    assert (caught.value.field, caught.value.value) == (field, value), caught.value
    assert naming in caught.value.remedy, caught.value
