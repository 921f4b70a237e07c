"""The TLC configuration of each model and slice. The head of `spec/models/manifest.toml` explains how they are made."""

import functools
import tomllib
from pathlib import Path
from typing import Any

from conformance.tla import cfg, module, tlc

MANIFEST = tlc.SPEC / "models" / "manifest.toml"
SLICES = tlc.SPEC / "models" / "slices.toml"
OFF = "<- FALSE"
"""What a configuration says of an action that is switched off."""


@functools.cache
def read(path: Path) -> dict[str, Any]:
    """A TOML file; not to be changed, for every caller gets the same object."""
    return tomllib.loads(path.read_text(encoding="utf-8"))


def manifest() -> dict[str, Any]:
    return read(MANIFEST)


@functools.cache
def of_model(name: str) -> cfg.Cfg:
    """The file `name.cfg` if there is one, and otherwise what the model's entry in the manifest says."""
    try:
        return cfg.read(tlc.find(f"{name}.cfg"))
    except FileNotFoundError:
        return _of_entry(_entry(manifest()["model"], name, MANIFEST))


def of_slice(name: str) -> cfg.Cfg:
    """A slice checks no property."""
    return _of_entry(_entry(read(SLICES)["slice"], name, SLICES)).changed({}, invariants=(), properties=())


def _entry(entries: list[dict[str, Any]], name: str, file: Path) -> dict[str, Any]:
    for entry in entries:
        if entry["name"] == name:
            return entry
    raise cfg.CfgError(f"{file.name} has no entry with the name {name!r}. Remedy: add one, or correct the name")


def _of_entry(entry: dict[str, Any]) -> cfg.Cfg:
    if "base" in entry:
        return _changed(of_model(entry["base"]), entry)
    return _changed(_changed(cfg.Cfg(), manifest()["defaults"]), entry)


def _changed(base: cfg.Cfg, entry: dict[str, Any]) -> cfg.Cfg:
    for action in entry.get("on", ()):
        if action not in base.constants:
            raise cfg.CfgError(
                f"{entry['name']}: `on` has {action!r}, which is not switched off. Remedy: correct or remove that name"
            )
    constants = dict.fromkeys(entry.get("on", ()), "") | dict.fromkeys(entry.get("off", ()), OFF) | entry.get("set", {})
    config = base.changed(
        constants, specification=entry.get("specification", ""), constraint=entry.get("constraint", "")
    )
    if "properties" not in entry:
        return config
    groups = manifest()["properties"]
    names = [name for listed in entry["properties"] for name in groups.get(listed, [listed])]
    invariants = [name for name in names if not is_temporal(name)]
    return config.changed({}, invariants=invariants, properties=[*filter(is_temporal, names)])


def is_temporal(name: str) -> bool:
    """Whether TLC must be given this property of MooncakeStore under PROPERTIES."""
    return name == "RefinesInd" or is_liveness(name) or "[]" in _definition(name)


def is_liveness(name: str) -> bool:
    """Whether this property of MooncakeStore says what happens in the end."""
    return any(operator in _definition(name) for operator in ("<>", "~>"))


def _definition(name: str) -> str:
    return module.known("MC").get(name, "").replace("<<>>", "")
