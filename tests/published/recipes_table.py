"""Runs a chat for each distinct recipe, and writes the table of docs/reference/models.md from the reports.

Usage: PYTHONPATH=conformance .cache/venvs/overlay-0.36.0/bin/python -m tests.published.recipes_table
Needs: vLLM 0.36, which `./dev test --vllm 0.36.0` installs there.
"""

import json
import tempfile
from pathlib import Path

from tests.published import table
from tests.published.client import Trials, running_trials
from tests.published.recipes import STORE_RECIPES, Recipe

PAGE = table.PAGE.with_name("recipes.md")
HEAD = [
    ["recipe", "served with", "vLLM's own cache", "in-tree connector", "kvledger"],
    ["---", "---", "---:", "---:", "---:"],
]
LONG_CHAT = [14100, 16400, 18700, 21000, 23300, 25600]
"""The tokens of each prompt."""
SHORT_CHAT = [length // 10 for length in LONG_CHAT]


def _distinct_recipes() -> list[str]:
    """The first of all recipes that load from the store and give the simulation the same cache and steps."""
    first = {}
    for recipe in STORE_RECIPES.values():
        if recipe.loads:
            flags = json.dumps(recipe.simulated_flags, sort_keys=True)
            first.setdefault((recipe.deployment, flags, recipe.has_nixl), recipe.name)
    return list(first.values())


CHATS = _distinct_recipes()


def report_of(trials: Trials, name: str) -> table.Report:
    """The reports of both functions of `chat`, in one dictionary."""
    deployment = STORE_RECIPES[name].deployment
    # Without DCP each rank marks every token, which takes long. The blocks are then small enough for the short chat.
    is_long = deployment.ranks == deployment.context_ranks
    arguments = {"name": name, "lengths": LONG_CHAT if is_long else SHORT_CHAT}
    others = trials.ask("tests.published.chat:without_kvledger", deployment, arguments=arguments)
    ours = trials.ask("tests.published.chat:with_kvledger", deployment, arguments=arguments, decline_slow_loads="false")
    return others | ours


def renewed_page(trials: Trials) -> str:
    rows = [_row(STORE_RECIPES[name], report_of(trials, name)) for name in CHATS]
    return table.with_table(PAGE, HEAD + rows)


def _row(recipe: Recipe, report: table.Report) -> list[str]:
    row = [f"[{recipe.name}]({recipe.url})", _served_with(recipe)]
    for source in ("own", "in_tree", "kvledger"):
        computed = sum(turn["computed"] for turn in report[source][1:])
        row.append(f"{computed:,}")
    return row


def _served_with(recipe: Recipe) -> str:
    deployment = recipe.deployment
    options = [f"TP {deployment.ranks}"]
    if deployment.context_ranks > 1:
        options.append(f"DCP {deployment.context_ranks}")
    if stages := recipe.flags.get("pipeline_parallel_size"):
        options.append(f"{stages} stages")
    if deployment.draft:
        options.append(table.DRAFTS[deployment.draft])
    return ", ".join(options)


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, running_trials(Path(folder)) as trials:
        for number, name in enumerate(CHATS, 1):
            print(f"[{number}/{len(CHATS)}] {name}", flush=True)
            report_of(trials, name)
        PAGE.write_text(renewed_page(trials), encoding="utf-8")
    print(f"wrote {PAGE}")


if __name__ == "__main__":
    main()
