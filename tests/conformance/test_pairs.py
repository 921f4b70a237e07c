"""Pairs of engines: what the suite sees between a prefiller and a decoder, and what the shipped targets break."""

import dataclasses
import json
import pkgutil
import re
import subprocess
from pathlib import Path

import pytest

from kvledger_conformance import __main__ as cli
from kvledger_conformance.connectors import SHIPPED
from kvledger_conformance.engine.compat import RELEASE, Shape
from kvledger_conformance.suite import machines, overlay, prose, verdicts
from kvledger_conformance.suite.driver import driving, replay
from kvledger_conformance.suite.scenarios import PAIR_SCENARIOS
from tests.conformance.environments import python_with, variables_with
from tests.conformance.past_bugs.fixes.two_engines import nixl_class
from tests.conformance.test_nixl_standin import PACKAGES

pytestmark = pytest.mark.vllm_interface

UPSTREAM = Path(__file__).parents[2] / "conformance/upstream"
BY_ID = {scenario.id: scenario for scenario in PAIR_SCENARIOS}
IS_OLD = RELEASE == (0, 32)
on_known_releases = pytest.mark.skipif(
    RELEASE not in ((0, 32), (0, 36)), reason="what breaks is known for 0.32 and 0.36"
)

_ABORTS = {"abort/within-prefill", "abort/last-prefill-step", "abort/prefiller-alone"}
_LEASES = {"lease/decoder-stalls", "lease/proxy-late"}
_NIXL = {"abort/first-contact", "reuse/late-notice", *(_LEASES if IS_OLD else {"lease/prefiller-stalls"})}
_MOONCAKE = {"handover/stops-at-once", "transfer/outlasts-lease", "lease/behind-another"}
BROKEN = {
    "nixl": _NIXL,
    "kvledger-nixl": _NIXL,
    "mooncake-pair": {*_MOONCAKE, *_ABORTS, *(["ranks/one-source-fails"] if IS_OLD else [])},
    "mooncake-pull": _MOONCAKE,
    "nixl-push": {
        *_ABORTS,
        *_LEASES,
        *("abort/refused", "abort/before-decode", "abort/first-contact", "lease/queued", "lease/prefiller-stalls"),
        *("ranks/one-fails", "ranks/one-source-fails", "notice/lost", "notice/refused"),
        *(f"transfer/{name}" for name in ("fails", "refused", "fails-request", "fails-aborted", "keeps-failing")),
        *(["ranks/copies", "transfer/outlasts-lease"] if IS_OLD else []),
    },
}
"""The scenarios that each target breaks."""
CONFIRMED = [
    ("0.36.0", "nixl window-edge"),
    ("0.32.0", "nixl late-proxy"),
    ("0.36.0", "nixl stalled-prefiller"),
    ("0.32.0", "nixl-push stalled-transfer"),
    ("0.36.0", "mooncake late-write"),
    ("0.36.0", "nixl-push queued"),
    ("0.36.0", "nixl-push abort-in-prefill"),
    ("0.36.0", "mooncake first-token-stops"),
    ("0.36.0", "mooncake abort-in-prefill"),
    ("0.36.0", "nixl abort-before-decode"),
    ("0.36.0", "nixl-push abort-before-decode"),
]
"""One case on real engines for each published bug."""


def shipped(name, change=None):
    if name == "mooncake-pull" and RELEASE < (0, 36):
        pytest.skip("vLLM has this connector from 0.36 on")
    target = pkgutil.resolve_name(SHIPPED[name])

    def prepare(setup):
        if change is not None and setup.peer is None:
            change(setup)
        return target.prepare(setup)

    control = verdicts.control(dataclasses.replace(target, prepare=prepare))
    return control.target if control.verdict.holds else control.verdict


def frees_at_once(setup):
    owner = nixl_class("pull_scheduler", "NixlPullConnectorScheduler")
    finish = owner.request_finished

    def keep_nothing(scheduler, request, blocks):
        _, parameters = finish(scheduler, request, blocks)
        scheduler._reqs_need_send.clear()
        return False, parameters

    setup.patch(owner, "request_finished", keep_nothing)


def keeps_quiet_about_an_abort(setup):
    owner = nixl_class("pull_scheduler", "NixlPullConnectorScheduler")
    finish = owner.request_finished

    def say_nothing(scheduler, request, blocks):
        answer = finish(scheduler, request, blocks)
        scheduler._reqs_need_recv.pop(request.request_id, None)
        return answer

    setup.patch(owner, "request_finished", say_nothing)


def ignores_heartbeats(setup):
    setup.patch(nixl_class("base_worker", "NixlBaseConnectorWorker"), "_handle_heartbeat", lambda *_: None)


def never_ends_a_lease(setup):
    setup.patch(nixl_class("base_worker", "NixlBaseConnectorWorker"), "_reap_expired_send_leases", lambda *_: None)


def offers_nothing(setup):
    owner = nixl_class("pull_scheduler", "NixlPullConnectorScheduler")
    setup.patch(owner, "get_num_new_matched_tokens", lambda *_: (0, False))


@on_known_releases
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.deep if name in ("nixl-push", "mooncake-pull") else ()) for name in BROKEN],
)
def test_a_shipped_pair_breaks_only_what_is_explained(name):
    target = shipped(name)
    judged = {one.id: verdicts.judge(target, one) for one in PAIR_SCENARIOS}
    assert {name for name, verdict in judged.items() if verdict.violation} == BROKEN[name]
    assert [str(verdict) for verdict in judged.values() if verdict.is_error] == []
    assert sum(bool(verdict.why) for verdict in judged.values()) <= 2
    assert "sliding window" in judged["handover/window-edge"].of_vllm.vllm_bug


def test_each_broken_scenario_is_explained():
    page = (UPSTREAM / "README.md").read_text().partition("## Between two engines")[2]
    assert set().union(*BROKEN.values()) <= set(re.findall(r"`(\w+/[\w-]+)`", page))
    assert all(f"`{command}`" in page for _, command in CONFIRMED)
    assert len(CONFIRMED) == len(re.findall(r"^\| T\d+ ", page, re.MULTILINE))


@pytest.mark.deep
@pytest.mark.timeout(900)
@pytest.mark.skipif(not overlay.has_base(), reason="each case has its own release, so one run in .venv is enough")
@pytest.mark.parametrize(("release", "command"), CONFIRMED)
def test_real_engines_show_the_bug(release, command):
    call = [python_with(release), "two_engines.py", *command.split()]
    options = {"cwd": UPSTREAM, "env": variables_with(PACKAGES), "timeout": 600}
    done = subprocess.run(call, stdout=subprocess.PIPE, text=True, check=False, **options)
    assert (done.returncode, ": seen: " in done.stdout) == (0, True), done.stdout


@on_known_releases
@pytest.mark.parametrize(
    ("slip", "scenario", "broken", "words"),
    [
        (keeps_quiet_about_an_abort, "abort/before-decode", "goes-idle", "only a time limit can end this"),
        (ignores_heartbeats, "transfer/outlasts-lease", "blocks-held-during-dma", "under send #1 of prefill-rank0"),
        (never_ends_a_lease, "notice/lost", "goes-idle", "20 minutes later the prefiller has"),
        (never_ends_a_lease, "lease/behind-another", "goes-idle", "nobody has waited for b"),
    ],
)
def test_a_slip_in_a_pair_is_found(slip, scenario, broken, words):
    violation = verdicts.judge(shipped("nixl", slip), BY_ID[scenario]).violation
    assert violation.name == broken
    assert words in violation.what


def test_a_remote_read_of_a_free_block_is_a_breach_unless_its_request_has_ended():
    target = dataclasses.replace(shipped("nixl"), prepare=shipped("nixl", frees_at_once).prepare)
    script = [{"do": "add", "name": "a", "blocks": "abc", "tail": 1, "tokens": 2}]
    assert "send #1 of prefill-rank0 begins on block 1, which is free" in replay(target, Shape(), script).what
    stalled = [{"do": "hold", "rank": 0, "operation": "receive"}, *script, {"do": "until_held"}]
    with driving(shipped("nixl"), Shape()) as pair:
        pair.run([*stalled, {"do": "abort", "name": "a"}, {"do": "wait", "seconds": 60}])
        assert pair.world.held()
        assert not pair.prefiller.scheduler.requests  # its lease has ended


def test_the_control_fails_if_the_decoder_loads_nothing():
    assert shipped("nixl", offers_nothing).violation.name == "store-is-used"


def test_a_machine_finds_a_slip_without_any_scenario():
    found = machines.Search("handovers", shipped("nixl", keeps_quiet_about_an_abort)).first(12)
    assert found.name == "goes-idle"
    assert any(action["do"] in ("abort", "reject") for action in found.script)


def test_kvledger_beside_nixl_brings_back_the_decoders_answer():
    """The next turn reaches the prefiller, which has never computed the answer."""
    with driving(shipped("kvledger-nixl"), Shape(ranks=2)) as pair:
        pair.run([{"do": "add", "name": "a", "blocks": "ab", "tail": 1, "tokens": 9}, {"do": "finish"}])
        pair.do("forget", side="prefiller")
        pair.do("follow", name="b", earlier="a", keep=18, new=2, tokens=1)
        pair.do("finish")
        assert pair.prefiller.loaded["b-00000000"] == 16


@pytest.mark.long
def test_the_machine_for_a_pair_with_a_store_finds_nothing_of_kvledger():
    search = machines.Search("beside", shipped("kvledger-nixl"))
    found = [violation for seed in range(12) if (violation := search.run(seed))]
    assert [one.story for one in found if "only a time limit" not in one.what] == []  # that is NIXL's, T46
    assert {"store", "load", "call held"} <= set(search.tally.seen)


def test_every_action_of_a_pair_has_a_sentence():
    assert all(prose.told(one.script).endswith(".") for one in PAIR_SCENARIOS)


@on_known_releases
def test_a_finding_of_a_pair_is_saved_and_replays(tmp_path, capsys):
    options = ["--scenario", "abort/first-contact", "--scripts", str(tmp_path)]
    assert cli.main(["--target", "nixl", *options]) == cli.EXIT_BROKEN
    (file,) = tmp_path.iterdir()
    assert json.loads(file.read_text())["shape"]["prefill_engine"] == [["ranks", 1]]
    capsys.readouterr()
    assert cli.main(["replay", str(file)]) == cli.EXIT_BROKEN
    assert "Remedy: Let the decoder tell the prefiller" in capsys.readouterr().out
