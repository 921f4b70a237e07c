"""The time limits fit each other, the settings' defaults, the files in deploy/, and the real Mooncake and vLLM."""

import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from kvledger.local_store import attachment, master
from kvledger.mooncake.host.installed import master_binary
from kvledger.runtime import times
from kvledger.settings.config import Settings
from kvledger.vllm_glue import shutdown
from tests.support.limits import HANG_S

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
DEFAULTS = Settings()
TIME_FLAG = re.compile(r"--(?:default_kv_\w+_ttl|client_\w*ttl\w*)")

SHORTER_AND_LONGER = {
    "a hit is admitted within its lease": (DEFAULTS.lookup_timeout_s + times.ANSWER_VALID_S, times.LEASE_S),
    "a lease outlasts two failed renewals": (3 * times.RENEW_S, times.LEASE_S),
    "kept blocks give way only after other leases have ended": (times.LEASE_S + times.RENEW_S, times.STARVED_S),
    "a silent master leaves the folder time": (times.MASTER_SILENCE_SHARE + 2 * times.ANSWER_SHARE, 1),
    "a pause of this process is no silent tier": (
        times.LONGEST_GAP_S,
        times.ANSWER_SHARE * DEFAULTS.lookup_timeout_s / 2,
    ),
    "the memory is in use within a minute of the master's return": (times.LONGEST_BREAK_S + times.CLIENT_TTL_S, 60),
    "a job that waits for the device fails before it is given up": (times.FENCE_SHARE, 1),
    "a job that waits for memory fails before it is given up": (times.SLOT_SHARE, 1),
    "Mooncake ends a put before the rank stops waiting": (times.TRANSFER_GIVEN_UP_S, times.PUT_TIMEOUT_S),
    "a put ends before its job is given up": (times.PUT_TIMEOUT_S, DEFAULTS.transfer_timeout_s),
    "the store's process outwaits the rank": (times.PUT_TIMEOUT_S, times.PUTS_END_TIMEOUT_S),
    "memory stays in quarantine while a put may read it": (times.PUTS_END_TIMEOUT_S, DEFAULTS.quarantine_s),
    "a process that exits outwaits a dead master": (times.DEAD_MASTER_CALL_S, times.EXIT_TIMEOUT_S),
    "a client that rejoins outwaits a dead master": (times.DEAD_MASTER_CALL_S, times.REJOIN_CLOSE_TIMEOUT_S),
    "the self-test outwaits a dead owner": (times.CLIENT_TTL_S, times.DEAD_OWNER_S),
    "the self-test's last try fits in": (times.DEAD_OWNER_S + times.UNREACHABLE_PEER_S, times.SELF_TEST_TIMEOUT_S),
    "a rank names a silent transfer before Mooncake does": (times.BLOCK_TEST_TIMEOUT_S, times.TRANSFER_GIVEN_UP_S),
    "an engine outwaits both steps of the daemon's start": (2 * times.START_TIMEOUT_S, times.JOIN_TIMEOUT_S),
    "a resize outwaits a hanging put": (
        times.PUTS_END_TIMEOUT_S + times.FLUSH_S,
        times.resize_timeout_s(1, ssd_tier=False),
    ),
    "`store stop` outwaits the daemon's end": (times.FLUSH_S + times.MASTER_END_TIMEOUT_S, times.STOP_TIMEOUT_S),
    "both sides end within vLLM's grace": (
        shutdown.SIDES * shutdown.shutdown_budget_s(DEFAULTS.shutdown_timeout_s),
        shutdown.GRACE_S,
    ),
}


@pytest.mark.parametrize("relation", SHORTER_AND_LONGER)
def test_the_limits_fit_each_other_and_the_default_settings(relation):
    shorter, longer = SHORTER_AND_LONGER[relation]
    assert shorter < longer


@pytest.mark.parametrize("ssd_tier", [False, True])
def test_a_resize_is_awaited_until_the_daemon_gives_up(monkeypatch, ssd_tier):
    """Otherwise the command tells the user to end a healthy daemon, which is still reading its SSD tier."""
    running = SimpleNamespace(owners=2, ssd_tier=ssd_tier)
    monkeypatch.setattr(attachment, "show_local_store", lambda _settings: running)
    monkeypatch.setattr(attachment, "_answer_of", lambda _settings, _request, timeout_s: timeout_s)
    awaited_s = attachment.resize_local_store(DEFAULTS, 1 << 30)
    assert awaited_s > times.resize_timeout_s(2, ssd_tier=ssd_tier)
    assert (awaited_s > times.SCAN_TIMEOUT_S) == ssd_tier


def test_no_master_of_ours_changes_the_times_that_the_limits_are_derived_from():
    commands = [path.read_text(encoding="utf-8") for path in DEPLOY.rglob("*") if path.suffix in (".yaml", ".service")]
    assert sum("--eviction_ratio" in text for text in commands) >= 3, "the chart, Compose and systemd"
    commands += [*master.master_command(1, 2), *master.SSD_TIER_FLAGS]
    assert TIME_FLAG.findall(" ".join(commands)) == []
    assert len(TIME_FLAG.findall("--default_kv_lease_ttl=4s --client_ttl=5 --client_active_ttl_sec=5")) == 3


def test_a_memory_owner_has_the_time_to_end():
    needed_s = times.FLUSH_S + times.PUTS_END_TIMEOUT_S + times.CLOSE_S
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))["services"]
    assert int(services["owner"]["stop_grace_period"].removesuffix("s")) > needed_s
    chart = (DEPLOY / "chart/templates/owners.yaml").read_text(encoding="utf-8")
    assert int(re.search(r'"stopSeconds" (\d+)', chart)[1]) > needed_s


@pytest.mark.mooncake_interface
def test_mooncake_has_the_defaults_that_the_limits_are_derived_from():
    said = subprocess.run(
        [master_binary(), "--help"], check=False, capture_output=True, text=True, timeout=HANG_S
    ).stdout
    flags = (" ".join(flag.split()) for flag in re.split(r"^ {4}-", said, flags=re.MULTILINE))
    defaults = {found[1]: int(found[2]) for flag in flags if (found := re.match(r'(\w+) .* default: "?(\d+)', flag))}
    assert defaults["default_kv_lease_ttl"] == 1000 * times.LEASE_S
    assert defaults["default_kv_soft_pin_ttl"] == 1000 * times.SOFT_PIN_S
    assert defaults["client_ttl"] == times.CLIENT_TTL_S
    if "client_active_ttl_sec" in defaults:  # Mooncake 0.3.14 or later
        assert defaults["client_active_ttl_sec"] == times.CLIENT_TTL_S
        assert defaults["client_suspicion_ttl_sec"] == times.SUSPICION_S


@pytest.mark.vllm_interface
def test_vllm_grants_the_grace_that_the_shutdown_counts_on(monkeypatch):
    from vllm import envs

    monkeypatch.delenv(shutdown.GRACE_VARIABLE, raising=False)
    assert envs.environment_variables[shutdown.GRACE_VARIABLE]() == shutdown.GRACE_S
