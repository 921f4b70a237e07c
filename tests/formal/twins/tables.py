"""Reads the tables of twins in this folder. README.md explains their fields."""

import tomllib
from pathlib import Path
from typing import Any


def read_tables(*files: Path) -> dict[str, dict[str, Any]]:
    entries: dict[str, dict[str, Any]] = {}
    for file in files:
        table = tomllib.loads(file.read_text(encoding="utf-8"))
        if twice := sorted(table.keys() & entries.keys()):
            raise ValueError(f"{file.name} repeats the twins {twice} of another table; rename or remove them")
        entries |= table
    return entries


TABLES = sorted(Path(__file__).parent.glob("*.toml"))
ENTRIES = read_tables(*TABLES)
