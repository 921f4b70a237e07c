"""What the declaration of a setting consists of. `config.py` has the declarations themselves.

The manual, `kvledger verify` and the tests derive their lists of settings from the declarations. That is why a setting's
group and its effect on hits have no default: its author has to decide both.
"""

import dataclasses
import enum
from dataclasses import dataclass
from typing import Any

from kvledger.settings import config_values

_KEY = "declaration"


class Group(enum.Enum):
    """The table of docs/reference/settings.md that lists a setting. The value is the name in that table's markers."""

    MAIN = "main"
    STORAGE = "storage"
    CLUSTER = "cluster"
    SHARING = "sharing"
    LOGS = "logs"
    LOADS = "loads"
    SAVES = "saves"
    TRANSFERS = "transfers"


class Hits(enum.Enum):
    """A setting's effect on the simplest hit: an idle engine saves a text prompt to a healthy store, and loads it again.

    Effects that need a busy engine, a full store or a second engine do not count here. For a setting whose purpose is to
    skip saves or loads, use `SkippedUnless`.
    """

    KEPT = enum.auto()
    """The prompt hits with every value with which the engine starts."""
    LOST_IF_LOW = enum.auto()
    """A timeout or limit that can be too low for any hit. `kvledger verify` keeps the user's value, and so checks it."""


@dataclass(frozen=True)
class SkippedUnless:
    """The effect on hits of a setting that skips saves or loads on purpose. `kvledger verify` runs with `value`."""

    value: object
    """The value with which the engine skips nothing."""


@dataclass(frozen=True)
class Declaration:
    """All that kvledger knows about one setting, apart from its name and type."""

    default: object
    parse: config_values.Parser
    meaning: str
    """The text for the manual. Its links begin at the repository's root."""
    group: Group
    hits: Hits | SkippedUnless

    @property
    def may_be_empty(self) -> bool:
        """Whether an empty value clears what a weaker source says. For other settings, an empty value has no effect."""
        texts = (config_values.text, config_values.tenant, config_values.call_names)
        return self.default is None or self.parse in texts


def setting(
    default: object, parse: config_values.Parser, meaning: str, *, group: Group, hits: Hits | SkippedUnless
) -> Any:
    """A dataclass field that users can set."""
    return dataclasses.field(default=default, metadata={_KEY: Declaration(default, parse, meaning, group, hits)})


def declarations_of(settings: type) -> dict[str, Declaration]:
    """The fields of this dataclass that `setting` has made, by name and in the order of the source."""
    return {field.name: field.metadata[_KEY] for field in dataclasses.fields(settings) if _KEY in field.metadata}
