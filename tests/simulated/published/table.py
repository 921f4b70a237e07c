"""Runs all trials, and writes the table of docs/reference/models.md and the sizes of `kvledger plan --model` from their reports.

Usage: PYTHONPATH=conformance .cache/venvs/overlay-0.36.0/bin/python -m tests.simulated.published.table
Needs: vLLM 0.36, which `./dev test --vllm 0.36.0` installs there.
"""

import json
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvledger.analysis.sizing.models import MEASURED
from tests.simulated.published.catalog import CATALOG, DEPLOYMENTS, MODELS, RECIPES, Deployment, on_one_rank
from tests.simulated.published.client import Trials, running_trials

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/models.md"
HEAD = [
    [
        "model",
        "served with",
        "supported",
        "how it was tested",
        "size of a token",
        "size of the state at a prompt's end",
    ],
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
    return _with_table(HEAD + rows)


def renewed_sizes(trials: Trials) -> str:
    """The content of `MEASURED`. A type of KV that no recipe of a model uses is measured with the model's first recipe."""
    reports: dict[tuple[str, str], tuple[Deployment, Report]] = {}
    for recipe in RECIPES:
        if (recipe.model, recipe.kv_type) not in reports:
            reports[recipe.model, recipe.kv_type] = recipe, trials.report(recipe.name)
    for recipe in RECIPES:
        for kv_type in ("auto", "fp8"):
            if (recipe.model, kv_type) not in reports and "only_kv_type" not in MODELS[recipe.model]:
                other = replace(recipe, kv_type=kv_type)
                reports[recipe.model, kv_type] = other, trials.ask("store_a_prompt", other)
    rows = sorted((_sizes_row(*entry) for entry in reports.values()), key=lambda row: row["name"].lower())
    return "[\n" + ",\n".join(map(json.dumps, rows)) + "\n]\n"


def _sizes_row(recipe: Deployment, report: Report) -> dict[str, Any]:
    kv_type = MODELS[recipe.model].get("only_kv_type", "bf16") if recipe.kv_type == "auto" else recipe.kv_type
    token_bytes, state_bytes = stored_bytes(report)
    row = {"name": recipe.model, "kv_type": kv_type, "served_with": _served_with(replace(recipe, kv_type=kv_type))}
    if kv_type == "bf16" and any(group["kind"] == "window" for group in report.get("stored", [])):
        row["has_windows"] = True
    return row | {"token_bytes": token_bytes, "state_bytes": state_bytes}


def _with_table(rows: list[list[str]]) -> str:
    """The page's text with these rows between its two marks."""
    begin = "<!-- models: begin -->\n"
    end = "<!-- models: end -->"
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    before, rest = PAGE.read_text(encoding="utf-8").split(begin)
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
    return [name, _served_with(recipe), supported, "; ".join(tested), *size_cells(*stored_bytes(report))]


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


def stored_bytes(report: Report) -> tuple[int, int]:
    """Full attention grows with each token. Of windows and states, the store has only what the prompt's end needs."""
    groups = report.get("stored", [])
    per_token = sum(group["bytes"] / group["tokens"] for group in groups if group["kind"] == "full")
    per_prompt = sum(group["bytes"] for group in groups if group["kind"] != "full")
    return round(per_token), per_prompt


def size_cells(per_token: int, per_prompt: int) -> list[str]:
    return [f"{per_token / 2**10:.1f} KiB" if per_token else "", f"{per_prompt / 2**20:.1f} MiB" if per_prompt else ""]


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, running_trials(Path(folder)) as trials:
        for number, name in enumerate(DEPLOYMENTS, 1):
            print(f"[{number}/{len(DEPLOYMENTS)}] {name}", flush=True)
            trials.report(name)
        PAGE.write_text(renewed_page(trials.report), encoding="utf-8")
        MEASURED.write_text(renewed_sizes(trials), encoding="utf-8")
    print(f"wrote {PAGE} and {MEASURED}")


if __name__ == "__main__":
    main()
