"""What is to be checked and what must come out: the tables in `spec/models/` and `spec/mutants/`."""

import dataclasses
import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from conformance.tla import cfg, configurations
from conformance.tla.tlc import SPEC

COUNTS = SPEC / "models" / "counts.json"
REACH = SPEC / "models" / "reach.toml"
REGISTRY = SPEC / "mutants" / "registry.toml"


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """One run of TLC. `expected`: `pass`; `violated`, by `property`; `assumption`, a false one is found; or `either`."""

    name: str
    kind: str  # model, refinement, bug, reach, canary, mutant, or borrowed: a mutant within the bounds of another model
    module: str
    base: str
    expected: str = "pass"
    property: str = ""
    constants: dict[str, str] = field(default_factory=dict)
    specification: str = ""
    deep: bool = False
    bounds: str = ""
    source: str = ""
    mechanism: str = ""
    temporal: bool = False
    shortest: bool = True
    """Whether TLC's counterexample is the shortest one, and so the same each time; not for what happens in the end."""
    traces: int = 0
    """How many behaviours TLC simulates; 0: TLC visits every state."""
    unmapped: str = ""
    """Of a model that keeps a refinement mapping beside its state: the module that has the same steps without it."""
    ruled_out: tuple[str, ...] = ()
    """The actions of a model that its bounds switch off."""
    companion: str = ""
    """A model that has what does not fit into this one, and runs whenever this one is named."""

    def counted(self) -> str:
        """The name under which its figures are kept: a refinement goes through the states of its base, if it changes nothing."""
        return self.base if self.kind == "refinement" and not self.constants else self.name

    def config(self) -> cfg.Cfg:
        """The configuration: that of the base, with this check's replacements and, if it must fail, its one property."""
        base = configurations.of_model(self.base)
        if self.kind == "model":
            properties = (*base.properties, self.property) if self.property else base.properties
            return base.changed(self.constants, specification=self.specification, properties=properties)
        invariants, properties = ((), (self.property,)) if self.temporal else ((self.property,), ())
        return base.changed(
            self.constants, specification=self.specification, invariants=invariants, properties=properties
        )

    def cfg_text(self) -> str:
        """The configuration's text."""
        return self.config().text()


REFINES: dict[str, Any] = {"module": "MCRefineInd", "specification": "MappedSpec", "property": "RefinesInd"}
"""What makes a check one of the refinement of `MooncakeStoreInd`."""


def load() -> list[Check]:
    """Every check, in the order of the files."""
    manifest, reach = configurations.manifest(), configurations.read(REACH)
    models = {entry["name"]: _model(entry) for entry in manifest["model"]}
    mutants = {entry["id"]: _mutant(entry, models) for entry in configurations.read(REGISTRY)["mutant"]}
    return [
        *models.values(),
        *map(_bug, manifest["bug"]),
        *map(_refinement, manifest["refinement"]),
        *map(_reach, reach["reach"]),
        *map(_canary, reach["canary"]),
        *mutants.values(),
        *(check for entry in manifest["model"] for check in _borrowed(entry, models[entry["name"]], mutants)),
    ]


def _model(entry: dict[str, Any]) -> Check:
    own = {"module": entry.get("module", "MC"), "unmapped": entry.get("unmapped", "")}
    return Check(
        name=entry["name"], kind="model", base=entry["name"], bounds=entry["bounds"],
        deep=entry.get("deep", False), traces=entry.get("traces", 0), ruled_out=tuple(entry.get("ruled_out", ())),
        companion=entry.get("companion", ""),
        **(REFINES | {"unmapped": "MC"} if entry.get("refines") else own),
    )  # fmt: skip


def _refinement(entry: dict[str, Any]) -> Check:
    base = entry["base"]
    return Check(
        name=f"MCRefineInd_{base}", kind="refinement", base=base, temporal=True, bounds=f"as {base}",
        deep=entry.get("deep", False), traces=entry.get("traces", 0),
        **(REFINES | {"specification": "WeightedMappedSpec"} if "traces" in entry else REFINES),
    )  # fmt: skip


def _violating(name: str) -> dict[str, Any]:
    """The fields of a check in which the property `name` must fail."""
    return {
        "expected": "violated", "property": name,
        "temporal": configurations.is_temporal(name), "shortest": not configurations.is_liveness(name),
    }  # fmt: skip


def _bug(entry: dict[str, Any]) -> Check:
    (broken,) = configurations.of_model(entry["name"]).invariants
    return Check(
        name=entry["name"], kind="bug", module=entry.get("module", "MC"), base=entry["name"],
        bounds=entry["bounds"], mechanism=entry["mechanism"], **_violating(broken),
    )  # fmt: skip


def _reach(entry: dict[str, Any]) -> Check:
    return Check(
        name=f"MCReach_{entry['name']}", kind="reach", module=entry.get("module", "MC"), base=entry["base"],
        constants=entry.get("set", {}), bounds=f"as {entry['base']}", mechanism=entry["fact"], specification="Spec",
        **_violating(f"Never_{entry['name']}"),
    )  # fmt: skip


def _canary(entry: dict[str, Any]) -> Check:
    temporal = entry.get("temporal", False)
    return Check(
        name=f"Canary_{entry['name']}", kind="canary", module="Canary", base="Canary", property=entry["property"],
        expected=entry.get("expected", "violated"), constants=entry.get("set", {}), temporal=temporal,
        shortest=not temporal, bounds="as Canary", mechanism=entry.get("fact", ""),
    )  # fmt: skip


def _mutant(entry: dict[str, Any], models: dict[str, Check]) -> Check:
    return Check(
        name=entry["id"], kind="mutant", module=entry.get("module", "MCMutants"), base=entry["base"],
        constants=entry["set"], bounds=f"as {entry['base']}", source=entry["source"], mechanism=entry["mechanism"],
        specification=entry.get("specification", ""), deep=entry.get("deep", False),
        traces=models[entry["base"]].traces, **_violating(entry["property"]),
    )  # fmt: skip


def _borrowed(entry: dict[str, Any], model: Check, mutants: dict[str, Check]) -> Iterator[Check]:
    """For each property in `broken_by`: the mistake of that mutant, within the bounds of this model."""
    for broken, name in entry.get("broken_by", {}).items():
        mutant = mutants[name]
        yield dataclasses.replace(
            mutant, name=f"{model.name}.{broken}", kind="borrowed", base=model.name, constants=mistake(mutant),
            bounds=f"as {model.name}, with {name}", deep=model.deep, traces=model.traces,
            specification="Spec" if model.unmapped else "", **_violating(broken),
        )  # fmt: skip


def mistake(mutant: Check) -> dict[str, str]:
    """A mutant's replacements, without those that only change the bounds of its base."""
    bounds = configurations.of_model(mutant.base).constants
    return {name: value for name, value in mutant.constants.items() if name not in bounds}


def counts() -> dict[str, dict[str, int]]:
    """Recorded figures per check: distinct states and depth, or the length of the shortest trace."""
    return json.loads(COUNTS.read_text(encoding="utf-8")) if COUNTS.exists() else {}


def record(figures: dict[str, dict[str, int]]) -> None:
    """Write figures over the recorded ones (after a deliberate change of the model); empty ones are left out."""
    merged = {name: found for name, found in {**counts(), **figures}.items() if found}
    lines = [f"  {json.dumps(k)}: {json.dumps(v)}" for k, v in sorted(merged.items())]
    COUNTS.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
