"""From the fault to the alert. Each case causes a fault on a real server and store, and scrapes the server's metrics.

Prometheus then evaluates the shipped rules on these pages: as a static target, in a Kubernetes job, and with Ray's names.
"""

import contextlib
import json
import random
import re
import shutil
import threading
import time
from dataclasses import dataclass

import pytest
import yaml

from harness.cluster import Cluster, running_cluster
from harness.model import default_model
from kvledger.observe import metrics, state
from kvledger.tiers.disk.tier import DiskTier
from tests.support import alerts
from tests.support.alerts import MINUTES_PER_PAGE, SCRAPERS, Page
from tests.support.commands import kvledger
from tests.support.families import OWN, UNTIED
from tests.support.processes import wait_until
from tests.support.stores import client_of
from tests.support.tiny_servers import TinyModel

pytestmark = pytest.mark.starts_first

MIB = 1 << 20
NAN_TOKEN = 99
SLOWEST_S = 120
ALWAYS_LOADS = {"decline_slow_loads": False}
"""A model of one layer may compute faster than it loads, which has its own alert. The healthy engine has a real model."""


@dataclass(frozen=True)
class Case:
    """`alerts` must fire, and the alerts `beside` may. Each of the `causes` must show in the gauge of the state."""

    make: object
    alerts: frozenset[str]
    beside: frozenset[str]
    causes: frozenset[str]


CASES = {}


def fires(*names, beside=(), causes=()):
    def register(make):
        wanted, allowed = (frozenset(f"Kvledger{name}" for name in group) for group in (names, beside))
        CASES[make.__name__] = Case(make, wanted, allowed, frozenset(causes))
        return make

    return register


class Site(contextlib.ExitStack):
    """Servers and stores that end with the test, and the pages that a Prometheus would have got from the servers."""

    def __init__(self, folder, variables):
        super().__init__()
        self.folder = folder
        self.servers = []
        self.moments = []
        self._variables = variables | {"KVLEDGER_GLOBAL_SEGMENT_SIZE": "64MiB"}
        self._random = random.Random(0)

    def llama(self, **sizes):
        """The embedding of `NAN_TOKEN` is NaN."""
        import torch
        from transformers import LlamaConfig, LlamaForCausalLM

        torch.manual_seed(0)
        folder = self.folder / "model"
        model = LlamaForCausalLM(LlamaConfig(**UNTIED | {"num_hidden_layers": 1} | sizes))
        model.model.embed_tokens.weight.data[NAN_TOKEN] = float("nan")
        model.save_pretrained(folder)
        for file in default_model(1).iterdir():
            if file.name not in OWN:
                shutil.copy(file, folder)
        return TinyModel(folder, "float32")

    def cluster(self, *flags, owners=1, name="cluster"):
        (self.folder / name).mkdir()
        return self.enter_context(running_cluster(self.folder / name, 32 * MIB, *flags, owners=owners))

    def secret(self, name):
        """The path of a secret's file."""
        file = self.folder / f"{name}.secret"
        if not file.exists():
            assert kvledger("secret", "new", str(file)).exit_code == 0
        return str(file)

    def serve(self, *flags, model=None, on=None, planted="", usual=ALWAYS_LOADS, **settings):
        """`vllm serve`, on the local store unless it is `on` a cluster. `planted` names a fault of planted.py."""
        settings = usual | settings
        if on is not None:
            of_cluster = {"master_server_address": on.master_address, "mode": "standalone-store"}
            settings = of_cluster | {"store_secret": self.secret("common")} | settings
        config = {
            "kv_connector": "MooncakeLedgerConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": settings,
        }
        variables = dict(self._variables)
        if on is not None:
            del variables["KVLEDGER_GLOBAL_SEGMENT_SIZE"]
        model, log = model or self.llama(), self.folder / f"server-{len(self.servers)}.log"
        if planted:
            config |= {"kv_connector": "PlantedConnector", "kv_connector_module_path": "tests.real.e2e.planted"}
            variables["TEST_PLANTED_FAULT"] = planted
        flags = f"--kv-transfer-config={json.dumps(config)}", *flags
        served = self.enter_context(model.serving_without_connector(log, variables, *flags))
        self.servers.append(served)
        wait_until(lambda: self.state(served), pause_s=0.2)  # before any request
        return served

    def prompt(self, tokens=200):
        return self._random.choices(range(100, 40000), k=tokens)

    def ask_twice(self, tokens=200, **more):
        """A new prompt for each server, and the same prompt again, for a hit from the store."""
        for served in self.servers:
            prompt = self.prompt(tokens)
            answers = set()
            for _ in range(2):
                answers.add(served.complete(prompt, **more))
                wait_until(lambda served=served: not served.total(metrics.OPEN_JOBS.full_name), SLOWEST_S, pause_s=0.05)
                served.forget()
            assert len(answers) == 1, "wrong answer"

    def scrape(self):
        self.moments.append([Page.now(served.url, served.call("/metrics")) for served in self.servers])

    def idle(self, minutes):
        for _ in range(0, minutes, MINUTES_PER_PAGE):
            self.scrape()

    def work(self, minutes, **request):
        for _ in range(0, minutes, MINUTES_PER_PAGE):
            self.ask_twice(**request)
            self.scrape()

    def work_with_saves(self, minutes):
        """Each page has a save that has ended since the last page. A save that is retried outlasts several requests."""
        served = self.servers[0]
        for _ in range(0, minutes, MINUTES_PER_PAGE):
            before = served.total(metrics.JOBS.full_name, kind="store")
            self.ask_until(lambda before=before: served.total(metrics.JOBS.full_name, kind="store") > before)
            self.scrape()

    def ask_until(self, condition):
        wait_until(lambda: self.ask_twice() or condition(), SLOWEST_S, pause_s=0.2)

    def state(self, served=None):
        """The present series of the gauge, as (state, cause)."""
        series = (served or self.servers[0]).scrape().get(metrics.STATE.full_name, {})
        return {(dict(labels)["state"], dict(labels)["cause"]) for labels, value in series.items() if value}

    def work_until(self, cause):
        """The empty cause is the state `ok`."""
        self.ask_until(lambda: cause in {one for _, one in self.state()})

    def watch(self):
        shown = kvledger("watch", self.servers[0].url, "--times=1", "--every-s=0.1", COLUMNS="250")
        assert shown.exit_code == 0, shown.output
        return " ".join(shown.output.replace("│", " ").split())

    def last_start_line(self):
        start = self.servers[0].log.read_text().partition("Application startup complete")[0]
        return re.findall(r"\] (kvledger[: ].*)", start)[-1]

    def fired(self):
        by_scraper = [alerts.fired(self.moments, scraper, self.folder) for scraper in SCRAPERS]
        assert by_scraper == [by_scraper[0]] * len(SCRAPERS)
        return by_scraper[0]


@pytest.fixture
def site(tmp_path, environment, forked_engines):
    with Site(tmp_path, environment) as site:
        yield site


# -- a healthy engine --------------------------------------------------------------


@pytest.mark.short
def test_a_healthy_engine_fires_no_alert_also_with_a_full_store_and_a_full_disk(site):
    model = TinyModel(default_model(1), "float32")
    served = site.serve(
        "--max-model-len=1024", model=model, usual={}, disk_dir=str(site.folder / "disk"), disk_size="96MiB"
    )
    assert site.state() == {("ok", "")}
    assert re.match(r"kvledger: the store is ready, and holds about [\d,]+ tokens in ", site.last_start_line())

    site.work(64)

    assert served.total(metrics.BYTES.full_name, operation="put") > 96 * MIB
    assert served.total(metrics.LOOKUP_TOKENS.full_name, result="hit") > 0
    assert site.fired() == set()
    assert "cache ok " in site.watch()


# -- the cache is off --------------------------------------------------------------


def stays_off(site, cause):
    """No request is needed for the alert, and the engine is healthy for Kubernetes."""
    site.idle(4)
    assert site.fired() == {f"KvledgerCacheOff: {cause}"}
    site.work(4)
    assert site.state() == {("off", cause)}
    assert f"off: the engine serves without the store because of {cause}" in site.watch()
    assert kvledger("probe", "engine", "--port", site.servers[0].url.rpartition(":")[2]).exit_code == 0


@fires("CacheOff: enable_prefix_caching")
def no_prefix_caching_and_no_chunked_prefill(site):
    site.serve("--no-enable-prefix-caching", "--no-enable-chunked-prefill", "--max-num-batched-tokens=2048")
    stays_off(site, "enable_prefix_caching")


@fires("CacheOff: weights_version")
def weights_on_s3(site):
    site.serve(planted="weights_on_s3")
    stays_off(site, "weights_version")


@fires("CacheOff: mamba_cache_mode")
def mamba_without_prefix_caching(site):
    site.serve("--no-enable-prefix-caching", model=TinyModel.make("granite4", site.folder))
    stays_off(site, "mamba_cache_mode")


@fires("CacheOff: master_server_address")
def a_local_store_and_a_rank_on_another_host(site):
    flags = "--tensor-parallel-size=2", "--worker-cls=tests.real.e2e.odd_ranks.IsOnAnotherHost"
    site.serve(*flags, weights_version="odd")  # a worker class of one's own needs a name
    stays_off(site, "master_server_address")


@fires("LoadsOff: loads_off", causes=["loads_off"])
def vllm_needs_data_for_each_token(site):
    site.serve(planted="new_option_of_vllm")
    site.idle(4)


# -- the store ---------------------------------------------------------------------

OUTAGE = ("StoreLeftAlone", "LookupsUnanswered", "SavesFail")


@fires(*OUTAGE, causes=["store_unavailable"])
def the_master_dies(site):
    cluster = site.cluster()
    served = site.serve(on=cluster, master_http=f"127.0.0.1:{cluster.metrics_port}")
    wait_until(lambda: served.total(metrics.STORE_CAPACITY.full_name), SLOWEST_S, pause_s=0.2)
    site.work(4)
    cluster.kill_master()
    wait_until(lambda: "whole store: memory used - " in site.watch(), SLOWEST_S, pause_s=0.2)
    site.work_until("store_unavailable")
    site.work_with_saves(24)
    cluster.start_master()
    site.work_until("")


@fires("StoreNotJoined", beside=["StoreLeftAlone"], causes=["store_not_joined"])
def the_master_is_down_at_the_start(site):
    cluster = site.enter_context(contextlib.closing(Cluster(site.folder, 32 * MIB)))
    site.serve(on=cluster, start_without_store=True)
    assert site.last_start_line().startswith("kvledger: the cache is broken: the engine has not joined its store")
    site.idle(12)
    cluster.start_master()
    cluster.start_owner()
    wait_until(lambda: site.state() == {("ok", "")}, SLOWEST_S, pause_s=0.2)  # without a request


@fires("StoreFull", causes=["saves_refused"])
def no_storage_node_has_joined(site):
    site.serve(on=site.cluster(owners=0))
    assert site.last_start_line().startswith("kvledger: the cache is limited: the store had no room")
    site.work_with_saves(24)


@fires("QuotaExceeded", causes=["saves_refused"])
def the_quota_has_no_room(site):
    policy = site.folder / "tenants.yaml"
    policy.write_text(yaml.safe_dump({"version": 1, "tenants": [{"name": "team", "quota": "8KB"}]}))
    cluster = site.cluster("--enable_multi_tenants=true", f"--tenant_quota_connector_uri={policy}")
    site.serve(on=cluster, tenant_id="team")
    site.work_with_saves(24)


@fires("StoreLostCapacity")
def a_storage_node_stops_beside_an_idle_engine(site):
    cluster = site.cluster(owners=2)
    served = site.serve(on=cluster, master_http=f"127.0.0.1:{cluster.metrics_port}")
    wait_until(lambda: served.total(metrics.STORE_CAPACITY.full_name) == 64 * MIB, SLOWEST_S, pause_s=0.2)
    site.idle(4)
    cluster.stop_owner()
    wait_until(lambda: served.total(metrics.STORE_CAPACITY.full_name) == 32 * MIB, SLOWEST_S, pause_s=0.2)
    site.idle(12)


@fires("OldStoreUnavailable: old_store_unavailable", causes=["old_store_unavailable"])
def the_old_store_dies(site):
    old, new = site.cluster(name="old"), site.cluster(name="new")
    site.serve(on=new, master_server_address=f"{old.master_address} to {new.master_address}")
    old.kill_master()
    site.work_until("old_store_unavailable")
    site.work(12)


@fires("PromptsTooLarge", beside=["StoreFull"])
def prompts_are_larger_than_the_store(site):
    site.serve(model=site.llama(num_hidden_layers=4, num_key_value_heads=4, head_dim=128), global_segment_size="16MiB")
    site.work(40, tokens=1200)


@fires("SavesFail", causes=["saves_fail"])
def puts_fail(site):
    site.serve(on=site.cluster(), planted="puts_fail")
    site.work_with_saves(20)


@fires("LoadsFail")
def objects_vanish_after_their_lookup(site):
    site.serve(on=site.cluster(), planted="objects_vanish")
    site.work(20)


@fires("TransferDoesNotEnd", "SavesHoldTheCache", beside=OUTAGE)
def puts_hang(site):
    served = site.serve(planted="puts_hang", transfer_mode="direct", max_pinned_blocks=6)
    served.complete(site.prompt())
    wait_until(lambda: served.total(metrics.OLDEST_JOB.full_name) > 60, SLOWEST_S, pause_s=0.5)
    site.idle(12)


@fires("LaneDown", beside=["SavesFail"], causes=["thread_down"])
def threads_die(site):
    served = site.serve(on=site.cluster(), planted="threads_die")
    site.ask_until(lambda: served.total(metrics.FAULTS.full_name, fault="no more store jobs"))
    site.work(4)


# -- the disk tier -----------------------------------------------------------------


@fires("DiskFails", causes=["disk_unwritable"])
def the_disk_cannot_be_written_until_it_is_repaired(site):
    """Permissions would not stop root, so a file stands where the folder's parent should be."""
    volume = site.folder / "volume"
    volume.touch()
    site.serve(on=site.cluster(), disk_dir=str(volume / "kv"))
    assert site.last_start_line().startswith("kvledger: the cache is limited: the disk tier cannot be written")
    site.work(12)
    assert "cache limited: the disk tier cannot be written" in site.watch()
    volume.unlink()
    site.work_until("")


@fires("DiskFails", causes=["disk_unwritable"])
def the_volume_goes_away(site):
    site.serve(disk_dir=str(site.folder / "disk"))
    site.work(4)
    (site.folder / "disk").rename(site.folder / "unmounted")
    site.work_until("disk_unwritable")
    site.work(12)


@fires("DiskSlow", beside=["DiskFails", "LookupsUnanswered"], causes=["disk_unavailable"])
def the_disk_is_slow(site):
    served = site.serve(planted="slow_disk", disk_dir=str(site.folder / "disk"))
    for count in range(1, 7):
        site.ask_until(lambda count=count: served.total(metrics.FAULTS.full_name, fault="disk slow") >= count)
        site.scrape()


@fires("AgeLimitAtRisk: clock wrong")
def a_host_with_a_fast_clock_shares_the_disk_tier(site):
    served = site.serve(disk_dir=str(site.folder / "disk"), max_age_s=100)
    site.scrape()

    def is_noticed():
        DiskTier(site.folder / "disk").note_sweep(int(time.time()) + 3600)
        return served.total(metrics.FAULTS.full_name, fault="clock wrong")

    wait_until(is_noticed, SLOWEST_S, pause_s=0.5)
    site.idle(4)


@fires("WrongBytes")
def files_are_damaged(site):
    cluster, disk = site.cluster(), site.folder / "disk"
    served = site.serve(on=cluster, disk_dir=str(disk))
    prompt = site.prompt()
    answer = served.complete(prompt)
    wait_until(lambda: served.complete([1]) and served.total(metrics.OBJECTS.full_name, operation="write_file") == 6)
    site.scrape()
    for file in disk.rglob("*"):
        if file.is_file() and (size := file.stat().st_size) > 16_000:
            file.write_bytes(b"x" * size)
    client = client_of(cluster.master_address)
    assert client.remove_by_prefix("kvl", force=True)
    client.close(5)
    served.forget()
    assert served.complete(prompt) == answer
    site.work(4)


# -- the engine --------------------------------------------------------------------


@fires("NaN")
def the_model_computes_nan(site):
    site.serve().complete([NAN_TOKEN, *site.prompt()])
    site.work(4)


@fires("RanksDiffer: ranks are not copies", causes=["ranks_differ"])
def ranks_that_should_be_copies_differ(site):
    flags = "--tensor-parallel-size=2", "--worker-cls=tests.real.e2e.odd_ranks.ComputesOtherKv"
    site.serve(*flags, model=site.llama(num_key_value_heads=1), weights_version="odd")  # the worker replaces a forward
    site.work(4)


@fires("RuleBroken")
def pinned_blocks_are_reused(site):
    site.serve(planted="pinned_blocks_are_reused")
    site.work(4)


@fires("BlocksRefused: step failed", "BlocksRefused: unconfirmed blocks")
def the_output_of_a_step_is_lost(site):
    site.serve(planted="outputs_are_lost")
    site.work(4, max_tokens=40, ignore_eos=True)


@fires("Bug: bug in metrics, events or recording")
def kvledger_has_a_bug(site):
    site.serve(planted="bug")
    site.work(4)


@fires("Muted", beside=["EngineAlone"], causes=["muted"])
def vllm_refuses_a_reset(site):
    served = site.serve()
    running = threading.Thread(target=served.complete, args=(site.prompt(), 1800), kwargs={"ignore_eos": True})
    running.start()
    wait_until(lambda: served.total("vllm:num_requests_running"))
    assert not json.loads(served.call("/reset_prefix_cache?reset_external=true", method="POST"))["success"]
    running.join(SLOWEST_S)
    wait_until(lambda: ("limited", "muted") in site.state(), pause_s=0.2)
    site.idle(8)


@fires("EngineAlone", causes=["isolated"])
def the_connector_is_reset(site):
    site.serve().call("/reset_prefix_cache?reset_external=true", method="POST")
    site.work_until("isolated")
    site.work(12)


@fires("EnginesDoNotShare")
def two_engines_have_different_keys(site):
    model = site.llama()
    for prefix in ("blue", "green"):
        site.serve(model=model, cache_prefix=prefix)
    site.idle(64)


@fires("SecretsDiffer")
def two_engines_have_different_secrets(site):
    model, cluster = site.llama(), site.cluster()
    for name in ("blue", "green"):
        site.serve(model=model, on=cluster, store_secret=site.secret(name))
    site.idle(64)


@fires("SecretsDiffer")
def one_of_two_engines_stores_plain_kv(site):
    model = site.llama()
    site.serve(model=model)
    site.serve(model=model, store_secret="off")
    site.idle(64)


@fires()
def two_engines_have_their_own_local_stores_and_secrets(site):
    model = site.llama()
    for name in ("blue", "green"):
        site.serve(model=model, embedded_dir=str(site.folder / name), embedded_linger_s=0)
    site.idle(64)


@fires("HitsDeclined")
def hits_are_too_short(site):
    site.serve(min_load_tokens=1000)
    site.work(20)


@fires("RequestsBypassStore: request options refused")
def a_client_sends_wrong_options(site):
    site.serve()
    site.work(40, kv_transfer_params={"kvledger": {"load": "perhaps"}})


SHORT = ("no_prefix_caching_and_no_chunked_prefill", "the_disk_cannot_be_written_until_it_is_repaired")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.short) if name in SHORT else name for name in CASES]
)
def test_a_fault_fires_the_alert_that_names_it(site, name):
    case = CASES[name]
    case.make(site)

    assert case.alerts <= site.fired() <= case.alerts | case.beside
    pages = "".join(page.text for pages in site.moments for page in pages)
    assert case.causes <= set(re.findall(rf'^{metrics.STATE.full_name}{{cause="(\w+)".* 1.0$', pages, re.MULTILINE))


@pytest.mark.short
def test_each_alert_and_each_cause_has_a_case():
    rules = [rule for group in yaml.safe_load(alerts.RULES.read_text())["groups"] for rule in group["rules"]]
    tested = {alert.partition(":")[0] for case in CASES.values() for alert in case.alerts}
    assert {rule["alert"] for rule in rules if "alert" in rule} == tested
    caused = {cause for case in CASES.values() for cause in case.causes}
    # A read-only disk tier is a set-up that operators choose, so it has no alert.
    assert {problem.cause for problem in state.MEANINGS} - caused == {"disk_read_only"}
