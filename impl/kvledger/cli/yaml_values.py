"""Finds values that YAML turns into something else than what was typed."""

import dataclasses
import re

import yaml

from kvledger.errors import ConfigError
from kvledger.settings.config import Settings

_TEXT_SETTINGS = {field.name for field in dataclasses.fields(Settings) if field.type in (str, str | None)}
_OTHER_BASE = re.compile(r"[-+]?0_*\d[\d_]*|.*:.*")
"""YAML reads 0100 as the octal number 64, and 1:30 as 90."""


def check_as_typed(key: str, value: yaml.Node, source: str) -> None:
    """Raises ConfigError if a number or a date in `value` is no longer what stands in the file."""
    waiting, seen = [(key.rpartition(".")[2], value)], set()
    while waiting:
        name, node = waiting.pop()
        if (name, node) in seen:  # an alias
            continue
        seen.add((name, node))
        if isinstance(node, yaml.MappingNode):
            waiting += [(str(inner.value), its_value) for inner, its_value in node.value]
        elif isinstance(node, yaml.SequenceNode):
            waiting += [(name, item) for item in node.value]
        elif node.tag.endswith((":int", ":float", ":timestamp")):
            _check_scalar(name, node, source)


def _check_scalar(name: str, node: yaml.Node, source: str) -> None:
    typed, read = node.value, yaml.SafeLoader("").construct_object(node)
    if name in _TEXT_SETTINGS:
        changed = str(read) != typed
    else:
        changed = (
            isinstance(read, int | float) and bool(_OTHER_BASE.fullmatch(typed)) and str(read) != typed.lstrip("0")
        )
    if changed:
        remedy = f'YAML reads this as {read}; write "{typed}" in quotes, or a plain decimal number'
        raise ConfigError(field=name, value=typed, remedy=remedy, source=source)
