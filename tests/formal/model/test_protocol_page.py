"""docs/internals/protocol.md names every action and state of a job, and spec/models/README.md every variable of the model."""

import re
import tomllib
from pathlib import Path

import pytest

from kvledger.protocol import Life, Load, Result

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/internals/protocol.md").read_text(encoding="utf-8")
MODELS = (ROOT / "spec/models/README.md").read_text(encoding="utf-8")


def rows(heading: str) -> str:
    """The first cells of the tables in a section of `MODELS`."""
    section = re.split(r"^#+ ", MODELS[MODELS.index(f"{heading}\n") + len(heading) :], flags=re.MULTILINE)[0]
    return " ".join(re.findall(r"^\| (.*?) \|", section, re.MULTILINE))


def test_every_action_with_code_has_a_row() -> None:
    entries = tomllib.loads((ROOT / "spec" / "tools" / "map.toml").read_text(encoding="utf-8"))["action"]
    with_code = {e["spec"] for e in entries if e["code"]}
    first_cells = " ".join(re.findall(r"^\| (.*?) \|", PAGE, re.MULTILINE))
    inside_others = {"Pins", "WithinBudget"}  # in the row of EmitStore, which they are parts of
    assert {a for a in with_code - inside_others if f"`{a}`" not in first_cells} == set()
    assert {a for a in inside_others if f"`{a}`" not in PAGE and f"`{a}:" not in PAGE} == set()


@pytest.mark.parametrize("value", [*Life, *Load, *Result], ids=str)
def test_every_life_and_result_is_explained(value: Life | Load | Result) -> None:
    assert re.search(rf"`(?:\w+\.)?{value.name}`", PAGE)


def test_every_variable_of_the_model_is_in_the_dictionary() -> None:
    text = (ROOT / "spec" / "MooncakeStoreTypes.tla").read_text(encoding="utf-8")
    block = re.sub(r"\\\*.*", "", text[text.index("\nVARIABLES\n") : text.index("\nrequestVars ==")])
    variables = set(re.findall(r"\w+", block)) - {"VARIABLES"}
    assert {"tracker", "ledger", "hitFailed", "store"} <= variables
    assert {v for v in variables if f"`{v}`" not in rows("## The variables in the code")} == set()
