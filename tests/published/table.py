"""Runs all trials, and writes the table of docs/models.md from their reports.

Usage: PYTHONPATH=conformance .cache/venvs/overlay-0.36.0/bin/python -m tests.published.table
Needs: vLLM 0.36, which `./dev test --vllm 0.36.0` installs there.
"""

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.published.catalog import CATALOG, DEPLOYMENTS, MODELS, RECIPES, Deployment, on_one_rank
from tests.published.client import running_trials

PAGE = Path(__file__).resolve().parents[2] / "docs" / "models.md"
HEAD = [
    ["model", "served with", "supported", "how it was tested", "stored for a token", "and for a prompt's end"],
    ["---", "---", "---", "---", "---:", "---:"],
]
DRAFTS = {"mtp": "MTP", "dspark": "DSpark", "eagle3": "EAGLE-3"}
Report = dict[str, Any]


def renewed_page(report_of: Callable[[str], Report]) -> str:
    """The page as it should be. `report_of` gives the report of a deployment, by its name."""
    rows = [_row(recipe, report_of(recipe.name), report_of(on_one_rank(recipe).name)) for recipe in RECIPES]
    for family, layers in CATALOG["only_tiny"].items():
        rows.append([family, "", "yes", f"tiny real engine ({layers})", "", ""])
    rows.sort(key=lambda row: row[0].lower().removesuffix("\\*"))
    return with_table(PAGE, HEAD + rows)


def with_table(page: Path, rows: list[list[str]]) -> str:
    """The page's text with these rows between its two marks."""
    begin, end = f"<!-- {page.stem}: begin -->\n", f"<!-- {page.stem}: end -->"
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    before, rest = page.read_text(encoding="utf-8").split(begin)
    _, after = rest.split(end)
    return before + begin + table + end + after


def _row(recipe: Deployment, report: Report, one_rank: Report) -> list[str]:
    entry = MODELS[recipe.model]
    reconstructed = "reconstructed" in entry or recipe.draft_model is not None
    supported = "yes" if _works(report) and _works(one_rank) else "no"
    if recipe.state_type and supported == "yes":
        supported = "once vLLM allows a connector"
    tested = [f"simulated {recipe.device}"]
    if "real_engine" in entry and not recipe.has_flashinfer:
        tested.append(entry["real_engine"])
    name = recipe.model + ("\\*" if reconstructed else "")
    return [name, _served_with(recipe), supported, "; ".join(tested), *_stored_bytes(report.get("stored", []))]


def _works(report: Report) -> bool:
    if report["refusal"]:
        return False
    own, hit, lost = report["own_hit"], report["store_hit"], report["lost_object"]
    return hit["hit_tokens"] == own["hit_tokens"] and not hit["wrong"] and not lost["wrong"] and lost["tokens"] == 1


def _served_with(recipe: Deployment) -> str:
    options = [f"TP {recipe.ranks}"]
    if recipe.context_ranks > 1:
        options.append(f"DCP {recipe.context_ranks}")
    if recipe.kv_type != "auto":
        options.append(f"{recipe.kv_type.upper()} KV")
    if recipe.state_type:
        options.append(f"{recipe.state_type.upper()} state")
    if recipe.draft:
        options.append(DRAFTS[recipe.draft] + (f" ({recipe.draft_model})" if recipe.draft_model else ""))
    return ", ".join(options)


def _stored_bytes(groups: list[dict[str, Any]]) -> list[str]:
    """Full attention grows with each token. Of windows and states, the store has only what the prompt's end needs."""
    per_token = sum(group["bytes"] / group["tokens"] for group in groups if group["kind"] == "full")
    per_prompt = sum(group["bytes"] for group in groups if group["kind"] != "full")
    return [f"{per_token / 2**10:.1f} KiB" if per_token else "", f"{per_prompt / 2**20:.1f} MiB" if per_prompt else ""]


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, running_trials(Path(folder)) as trials:
        for number, name in enumerate(DEPLOYMENTS, 1):
            print(f"[{number}/{len(DEPLOYMENTS)}] {name}", flush=True)
            trials.report(name)
        PAGE.write_text(renewed_page(trials.report), encoding="utf-8")
    print(f"wrote {PAGE}")


if __name__ == "__main__":
    main()
