"""Starts replicas with the settings that docs/guides/rl.md or frameworks.md gives for a framework."""

import json
import re
import tomllib
from pathlib import Path
from typing import Any

import yaml

from harness.serving import ROOT
from tests.real.e2e.rl.replicas import Engine, Site
from tests.support.commands import kvledger

PAGES = (ROOT / "docs/guides/rl.md", Path(__file__).with_name("frameworks.md"))
PLACES = {
    "verl": "actor_rollout_ref.rollout.engine_kwargs.vllm",
    "prime-rl": "inference.vllm",
    "SkyRL": "generator.inference_engine.engine_init_kwargs",
    "NeMo-RL": "policy.generation.vllm_kwargs",
}
"""The part of its configuration that each framework passes to vLLM."""
WITH_DUMMY_WEIGHTS = ("verl", "NeMo-RL")


def parse_overrides(text: str) -> dict[str, Any]:
    """Arguments such as `a.b=c`."""
    return tomllib.loads("\n".join(f'{name} = "{value}"' for name, value in re.findall(r"(\S+)=(\S+)", text)))


def settings_under(heading: str, site: Site) -> Any:
    """The first code block under this heading, with the site's master and file in place of the page's examples."""
    pages = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    _, section = pages.split(f"# {heading}\n")
    language, text = section.split("```")[1].split("\n", 1)
    text = text.replace("alpha:50051", site.store.master_address)
    text = text.replace("/path/to", str(site.model.parent))
    parsers = {"json": json.loads, "yaml": yaml.safe_load, "toml": tomllib.loads, "text": parse_overrides}
    return parsers[language](text)


def replicas_of(framework: str, site: Site, **more: Any) -> list[Engine]:
    """Two replicas. They have different seeds, as in verl and NeMo-RL."""
    file = site.model.parent / "mooncake_config.json"
    store = settings_under("The store", site)
    file.write_text(json.dumps(store))
    if not Path(store["store_secret"]).exists():
        assert kvledger("secret", "new", store["store_secret"]).exit_code == 0
    arguments = settings_under(framework, site)
    for name in PLACES[framework].split("."):
        arguments = arguments[name]
    if framework == "verl":  # its guide gives the connector as a text
        arguments["kv_transfer_config"] = json.loads(arguments["kv_transfer_config"])
    arguments["load_format"] = "dummy" if framework in WITH_DUMMY_WEIGHTS else "auto"
    variables = {"MOONCAKE_CONFIG_PATH": str(file)} if framework == "prime-rl" else {}
    return [site.shared(variables, seed=seed, **arguments | more) for seed in (1, 2)]
