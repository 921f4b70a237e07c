"""A setting is declared once. The manual and `kvledger verify` follow its declaration, and the generated test asks for it."""

import tomllib
from pathlib import Path

import pytest

from kvledger.cli.verify.store import config_for_check
from kvledger.plugin import NAME
from kvledger.settings import config_values
from kvledger.settings.config import EXTRA_CONFIG, SPECS, values_that_skip_no_hit
from kvledger.settings.declaration import Declaration, Group, Hits, SkippedUnless, setting
from kvledger.settings.loading import load_settings
from scripts import generated
from tests.simulated.generated import draws

PAGE = "reference/settings.md"


@pytest.fixture
def new_setting(monkeypatch):
    declared = Declaration(64, config_values.count(at_least=0), "Skips saves.", Group.SAVES, SkippedUnless(value=0))
    monkeypatch.setitem(SPECS, "new_threshold", declared)


@pytest.mark.parametrize(("given", "missing"), [({"group": Group.SAVES}, "hits"), ({"hits": Hits.KEPT}, "group")])
def test_a_declaration_needs_its_group_and_its_effect_on_hits(given, missing):
    with pytest.raises(TypeError, match=missing):
        setting(0, config_values.count(at_least=0), "A meaning.", **given)


def test_the_values_that_skip_no_hit_are_valid():
    values = values_that_skip_no_hit()
    settings = load_settings(values, {})
    assert {name: getattr(settings, name) for name in values} == values


def test_verify_overrides_what_skips_hits_and_keeps_the_users_limits(tmp_path):
    skipping = {"enable_lookup": False, "decline_slow_loads": True, "min_load_tokens": 99, "write_policy": "write_back"}
    limits = {"max_pinned_blocks": 1, "lookup_timeout_s": 0.5}
    given = {"kv_connector": NAME, EXTRA_CONFIG: skipping | limits}
    extra = config_for_check(given, {}, tmp_path, private=False)[EXTRA_CONFIG]
    assert [extra[name] for name in skipping] == [True, False, 0, "write_through"]
    assert {name: extra[name] for name in limits} == limits
    assert extra["fixed_weights"]


@pytest.mark.usefixtures("new_setting")
def test_verify_overrides_a_new_setting_that_skips_hits(tmp_path):
    assert config_for_check({"kv_connector": NAME}, {}, tmp_path, private=False)[EXTRA_CONFIG]["new_threshold"] == 0


@pytest.mark.usefixtures("new_setting")
def test_the_manual_lists_a_new_setting_in_its_group_and_among_those_that_skip_hits():
    page = generated.renewed(PAGE, (generated.DOCS / PAGE).read_text(encoding="utf-8"))
    assert "| `new_threshold` | `64` | Skips saves. |\n<!-- saves: end -->" in page
    assert "- `new_threshold`, unless it is `0`\n<!-- skip hits: end -->" in page
    assert page.count("new_threshold") == 2


def test_the_generated_test_draws_each_setting_or_says_why_not():
    entries = tomllib.loads(Path(draws.__file__).with_name("left_out.toml").read_text(encoding="utf-8"))["settings"]
    left_out = {name for entry in entries if entry["why"] for name in entry["names"].split()}
    assert SPECS.keys() - draws.SETTINGS.keys() - draws.TRAINING_SETTINGS.keys() == left_out, (
        "in tests/simulated/generated, draw the setting in draws.py or list it in left_out.toml; "
        "if a drawn value costs hits, reference.py must say which"
    )
