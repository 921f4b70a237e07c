"""Plays the stories that once failed, and those of a few drawn set-ups. `./dev generate` searches for longer."""

import dataclasses
import json
import math
import tomllib
from pathlib import Path

import pytest

from harness.children import BOUND_S
from scripts.selection import seed
from tests.simulated.generated import draws
from tests.simulated.generated.__main__ import ask, tell
from tests.simulated.generated.story import Finding, Setup
from tests.simulated.published.client import running_trials
from tests.support.releases import since

pytestmark = [pytest.mark.starts_first, since(36)]
FOUND = tomllib.loads(Path(__file__).with_name("found.toml").read_text(encoding="utf-8"))
SETUPS = 4
STORIES = [pytest.param(name, marks=[pytest.mark.deep] if FOUND[name].get("nightly") else []) for name in FOUND]


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("generated")) as trials:
        yield trials


@pytest.fixture
def replay(trials):
    def finding_of(name, twin=None, demands=None):
        case = json.loads(FOUND[name]["case"])
        report = ask(trials, Setup.parse(case["setup"] | {"demands": demands}), story=case["story"], twin=twin)
        assert report["refusal"] is None
        return report["finding"]

    return finding_of


def assert_stories_pass(trials, setup, own_seed):
    """No clock ends the stories, so a slow host plays as many as a fast host."""
    report = ask(trials, setup, seed=own_seed, limit_s=math.inf)
    if report["refusal"]:
        pytest.skip(f"vLLM refuses the flags: {report['refusal']:.200}")
    if report["finding"]:
        pytest.fail(tell(report["finding"], setup, twin=None), pytrace=False)
    assert report["counts"]["total: stories"] > 0


@pytest.mark.timeout(BOUND_S)
@pytest.mark.parametrize("number", range(SETUPS))
def test_the_stories_of_a_drawn_setup_pass(trials, number):
    own_seed = f"{seed()} {number}"
    assert_stories_pass(trials, draws.example(draws.setups(), own_seed), own_seed)


@pytest.mark.long
@pytest.mark.parametrize("tier", [*draws.TIERS, None])
def test_a_hit_from_an_emptied_memory_is_demanded_of_the_lower_tier(trials, tier):
    setup = Setup.parse({"deployment": {"model": "gpt-oss 120B", "ranks": 1}, "tier": tier})
    story = [{"adds": 200}, {"parent": 0, "keeps": 200, "adds": 1, "engine": 1, "empties": "memory"}]
    report = ask(trials, setup, story=story)
    if tier is None:
        assert report["finding"]["rule"] == "short hit"
    else:
        assert report["finding"] is None
        assert report["counts"][f"hits: demanded of the {tier}"] == 1


@pytest.mark.long
def test_a_hit_is_demanded_of_a_named_tenants_old_secret(trials):
    settings = {"store_secret": "rotated", "tenant_id": "team"}
    setup = Setup.parse({"deployment": {"model": "gpt-oss 120B", "ranks": 1}, "settings": settings})
    story = [{"adds": 200}, {"parent": 0, "keeps": 200, "adds": 1, "engine": 1, "empties": "vllm"}]
    report = ask(trials, setup, story=story)
    assert report["finding"] is None
    assert report["counts"]["rotation: objects of the old secret"] > 0


@pytest.mark.parametrize("name", STORIES)
def test_a_story_that_once_failed_passes(replay, name):
    finding = replay(name)
    assert finding is None, f"{finding['rule']}: {finding['details']}"


@pytest.mark.long
@pytest.mark.xfail(strict=True, raises=Finding, reason="a known loss; once it is mended, delete the exception")
@pytest.mark.parametrize("name", [name for name in FOUND if "loses" in FOUND[name]])
def test_the_story_passes_without_its_exception(replay, name):
    if finding := replay(name, demands=FOUND[name]["loses"]):
        assert finding["rule"] == FOUND[name].get("breaks", "short hit"), finding
        raise Finding(finding["rule"], finding["details"])


@pytest.mark.long
@pytest.mark.parametrize(("name", "twin"), [(name, twin) for name in FOUND for twin in FOUND[name].get("twins", {})])
def test_the_story_fails_with_its_fault_put_back(replay, name, twin):
    finding = replay(name, twin)
    assert finding is not None
    assert finding["rule"] == FOUND[name]["twins"][twin], finding


def hit_behind_a_stop(trials, role, twin=None):
    """A request stops while its next step is in flight, and a hit follows at once."""
    deployment = {"model": "gpt-oss 120B", "ranks": 1}
    values = {"deployment": deployment, "roles": [role, role], "settings": {"lookup_wait_s": 2}}
    story = [
        {"adds": 200},
        {"adds": 5, "stop_token": True, "engine": 1},
        {"parent": 0, "keeps": 200, "adds": 1, "engine": 1, "starts": "beside", "delay": 3},
    ]
    return ask(trials, Setup.parse(values), story=story, twin=twin)


def test_a_hit_on_a_busy_engine_loads_beside_the_previous_step(trials):
    report = hit_behind_a_stop(trials, "kv_both")
    assert report["finding"] is None
    assert report["counts"]["loads: beside the previous step"] == 1


@pytest.mark.parametrize(
    ("role", "twin", "words"), [("kv_producer", "early_load", "a load writes"), ("kv_both", "early_free", "vLLM frees")]
)
def test_a_block_that_is_reused_under_its_step_is_noticed(trials, role, twin, words):
    finding = hit_behind_a_stop(trials, role, twin)["finding"]
    assert finding is not None
    assert words in finding["details"]


LLAMA = {"model": "Llama 3.1 70B", "ranks": 1}
WRITE_BACKS = {
    "adapters on two ranks": {
        "deployment": LLAMA | {"ranks": 2},
        "flags": {"enable_lora": True, "async_scheduling": False},
    },
    "drafts and answers": {
        "deployment": {"model": "DeepSeek V3", "ranks": 1, "draft": "mtp", "draft_tokens": 2},
        "settings": {"save_decode_cache": True},
    },
}
TROUBLES = {
    "requests: preempted": {"preempted_after": 2},
    "aborts: RUNNING": {"aborted": "prefill"},
    "incidents: full cache": {"incident": "full cache", "incident_at": "prefill"},
    "calls: reset running": {"calls": ["reset/running"], "calls_at": "prefill"},
    "sleeps: level 1": {"calls": ["sleep/1/keep/all", "wait"], "calls_at": "prefill"},
    "calls: reload first": {"calls": ["reload/first"], "calls_at": "prefill"},
}
"""By the count that shows that the trouble has happened."""


@pytest.mark.parametrize("name", WRITE_BACKS)
def test_blocks_are_written_back_and_loaded_beside_and_after_each_trouble(trials, name):
    setup = draws.with_write_back(Setup.parse(WRITE_BACKS[name] | {"trains": True}))
    usual = {"adds": 250, "answer": 12, "accepts": [2, 0], "adapter": int("enable_lora" in setup.flags)}
    story = []
    for trouble in TROUBLES.values():
        # The first turn is written back during the trouble. The other engine then continues the third turn.
        hit = {"parent": len(story) + 2, "keeps": 262, "adds": 1, "answer": 1, "engine": 1, "empties": "vllm"}
        story += [usual, usual | {"churn": 0} | trouble, usual, usual | hit]
    report = ask(trials, setup, story=story)
    assert report["refusal"] is None
    assert report["finding"] is None, tell(report["finding"], setup, twin=None)
    counts = report["counts"]
    assert counts.keys() >= TROUBLES.keys()
    assert counts["hits: demanded by the reference"] == len(TROUBLES)
    assert counts["write-back: blocks loaded later"] >= 3 * len(TROUBLES)


@pytest.mark.timeout(BOUND_S)
def test_the_stories_of_a_drawn_setup_with_write_back_pass(trials):
    own_seed = f"{seed()} write-back"
    assert_stories_pass(trials, draws.example(draws.write_back_setups(), own_seed), own_seed)


CUSTOMERS = {
    "a hybrid model on two ranks, with a fair disk tier": Setup.parse(
        {"deployment": {"model": "Qwen3-Next 80B", "ranks": 2}, "settings": {"disk_dir": "disk", "fair_disk": True}}
    ),
    "windows, KV events and a rotation": Setup.parse(
        {
            "deployment": {"model": "gpt-oss 120B", "ranks": 1},
            "flags": {"enable_kv_cache_events": True},
            "settings": {"store_secret": "rotated", "tenant_id": "team"},
            "tier": "database",
        }
    ),
    "write-back, a draft and secret_file": draws.with_write_back(
        Setup.parse(WRITE_BACKS["drafts and answers"] | {"settings": {"disk_dir": "disk", "secret_file": "secret"}})
    ),
}


def customers_story(setup):
    """Each of the three parts ends with a turn that must load."""
    first = {"adds": 2500 if "Qwen" in setup.deployment.model else 300, "salt": 1}
    again = {"parent": 0, "keeps": first["adds"], "salt": 1}
    in_memory = again | {"salt": 2, "options": {"disk": False}}
    elsewhere = {"engine": 1, "empties": "vllm"}
    expiry = [first, again | elsewhere, again, again | {"expires": "stay"}, again | elsewhere]
    memory = [in_memory, in_memory | elsewhere, again | {"salt": 2, "empties": "vllm"}]
    erasure = [again | {"salt": 5}, again | {"forgets": 5} | elsewhere, {"adds": 1, "expires": "removed"}]
    return expiry + memory + erasure


@pytest.mark.parametrize("name", CUSTOMERS)
def test_kv_expires_stays_in_memory_and_is_forgotten(trials, name):
    setup = dataclasses.replace(CUSTOMERS[name], settings=CUSTOMERS[name].settings | {"max_age_s": 86_400})
    report = ask(trials, setup, story=customers_story(setup))
    assert report["refusal"] is None
    assert report["finding"] is None, tell(report["finding"], setup, twin=None)
    loads = ["after an expiry", "with disk: false", "beside a forgotten customer"]
    assert [report["counts"].get(f"loads demanded: {when}") for when in loads] == [3, 1, 1]
    assert report["counts"].keys() >= {"objects erased: by forget --expired", "objects seen: only in memory"}


FIRST = {"adds": 300, "salt": 1}
AGAIN = {"parent": 0, "keeps": 300, "salt": 1}
LOAD = AGAIN | {"engine": 1, "empties": "vllm"}
IN_MEMORY = FIRST | {"options": {"disk": False}}
FORGET = {"adds": 1, "forgets": 1}
WRONG_LABELS = [
    ("no_deadline", "expired KV", {}, [FIRST, LOAD | {"expires": "stay"}]),
    (
        "late_load",
        "expired KV",
        {"lookup_wait_s": 0},
        [FIRST, LOAD | {"incident": "expiry", "incident_at": "looked up"}],
    ),
    ("local_hit_not_saved", "short hit", {}, [FIRST, AGAIN | {"expires": "stay"}, LOAD]),
    ("nothing_expires", "erased KV", {}, [FIRST, {"adds": 1, "expires": "removed"}]),
    ("no_customer", "erased KV", {"secret_file": "secret"}, [FIRST, FORGET]),
    ("one_customer", "short hit", {}, [FIRST, LOAD | {"forgets": 2}]),
    ("files_stay", "erased KV", {"disk_dir": "disk"}, [FIRST, FORGET]),
    ("forgotten_written_back", "erased KV", {"write_policy": "write_back"}, [FIRST, FORGET]),
    ("ignored_disk_option", "KV on a disk", {"disk_dir": "disk"}, [IN_MEMORY]),
    ("ignored_disk_option", "wrong sharing", {}, [IN_MEMORY, LOAD]),
    ("shown_salt", "salt in a key", {}, [FIRST]),
]
"""Each fault of `wrong_labels.py`, with the rule that it breaks, and with the settings and the story that show it."""


@pytest.mark.long
@pytest.mark.parametrize(
    ("twin", "rule", "settings", "story"), WRONG_LABELS, ids=[": ".join(row[:2]) for row in WRONG_LABELS]
)
def test_a_wrong_label_is_noticed(trials, twin, rule, settings, story):
    setup = Setup.parse({"deployment": LLAMA, "settings": settings | {"max_age_s": 86_400}})
    if setup.asks_for_write_back:
        setup = draws.with_write_back(setup)
    assert ask(trials, setup, story=story)["finding"] is None
    finding = ask(trials, setup, story=story, twin=twin)["finding"]
    assert finding is not None
    assert finding["rule"] == rule, finding
