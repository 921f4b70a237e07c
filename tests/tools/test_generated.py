"""What is generated is what the code says, and a part that is not is seen."""

from pathlib import Path
from typing import Any

import pytest

from kvledger.protocol import LOAD_LIFE, RANK_LIFE, Life, Load
from scripts import generated

ROOT = Path(__file__).resolve().parents[2]


def test_what_is_generated_is_up_to_date() -> None:
    for path, text in generated.outputs().items():
        assert path.read_text(encoding="utf-8") == text, path


@pytest.mark.parametrize(("old", "new"), [("QUEUED --> RUNNING", "QUEUED --> REPORTED"), ("RankDrop", "RankFinish")])
def test_a_diagram_that_says_something_else_is_renewed(old: str, new: str) -> None:
    text = (ROOT / "docs/internals/protocol.md").read_text(encoding="utf-8")
    before, begin, after = text.partition("<!-- RANK_LIFE: begin -->")
    assert generated.renewed("internals/protocol.md", before + begin + after.replace(old, new, 1)) == text


@pytest.mark.parametrize(("first", "table"), [(Life.QUEUED, RANK_LIFE), (Load.NONE, LOAD_LIFE)])
def test_a_diagram_has_each_step_of_its_table_and_no_other(first: Life | Load, table: Any) -> None:
    steps = set()
    for line in generated.life_diagram(first, table).splitlines():
        arrow, _, actions = line.strip().partition(": ")
        old, _, new = arrow.partition(" --> ")
        steps |= {((old, action), new) for action in actions.split(", ") if action}
    assert steps == {((old.name, action), new.name) for (old, action), new in table.items()}


def test_a_page_without_its_markers_is_refused() -> None:
    with pytest.raises(ValueError, match=r"docs/reference/settings\.md: the markers"):
        generated.renewed("reference/settings.md", "# Settings\n")
