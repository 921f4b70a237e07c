"""Which engines keep the keys of their start, and those of the last release."""

import os

from harness.serving import ledger
from tests.real.e2e.rl.frameworks import RESET, RESET_CONNECTOR, RESUME, prime_rl
from tests.real.e2e.rl.replicas import call, hits, in_ranks, replay
from tests.real.e2e.rl.weights import FULL_HIT
from tests.support.earlier import unpack_last_release
from tests.support.processes import environment
from tests.support.releases import until

PROBES = [in_ranks("probe"), in_ranks("report_device")]


def release(tmp_path_factory):
    """The environment variables of an engine that runs the last release."""
    folder = tmp_path_factory.mktemp("release")
    unpack_last_release(folder)
    return {"PYTHONPATH": os.pathsep.join([str(folder / "impl"), environment()["PYTHONPATH"]])}


def for_both_releases(site):
    """The last release knows no `store_secret`, so both encrypt with `secret_file`."""
    connector = ledger(site.store.master_address)
    settings = connector["kv_connector_extra_config"]
    settings["secret_file"] = settings.pop("store_secret")
    return connector


@until(36)
def test_objects_of_the_last_release_hit_while_the_weights_are_equal(site, run, tmp_path_factory):
    connector = for_both_releases(site)
    connector["kv_connector_extra_config"]["training_run"] = "run-1"
    version = call("update_weight_version", new_version="7")
    update = [call("pause_generation"), in_ranks("receive", run.weights()), version, RESUME]
    prompt = run.prompt()
    with site.start(release(tmp_path_factory), kv_transfer_config=connector) as old:
        old.ask(prompt)
        replay(update, old)
        old.ask(prompt)

    connector["kv_connector_extra_config"]["read_only_calls"] = ["report_device"]
    with site.start() as reference, site.start(kv_transfer_config=connector) as today:
        sleep = [call("sleep", level=1), call("wake_up"), RESET_CONNECTOR]
        history = [PROBES, sleep, prime_rl(run.weights()), prime_rl(site.start_weights), update, PROBES]
        found = []
        for calls in history:
            replay([RESET, *calls], reference, today)
            found += hits(reference, [today], prompt)
        assert found == [FULL_HIT, FULL_HIT, 0, FULL_HIT, FULL_HIT, FULL_HIT]


@until(36)
def test_earlier_objects_hit_also_after_new_weights_and_with_a_written_adapter(site, run, tmp_path_factory):
    lora = {"enable_lora": True, "max_lora_rank": 8}
    connector = for_both_releases(site)
    adapter = {"lora_name": "policy", "lora_int_id": 1, "lora_path": "no_such_path"}
    history = [
        ([], {}),
        ([in_ranks("receive_adapter", run.adapter("policy"), adapter)], {"adapter": adapter}),
        ([RESET, in_ranks("receive", run.weights())], {}),
    ]
    prompt = run.prompt()
    with (
        site.start(**lora) as reference,
        site.start(release(tmp_path_factory), **lora, kv_transfer_config=connector) as old,
        site.start(**lora, kv_transfer_config=connector) as today,
    ):
        for calls, fields in history:
            replay(calls, reference, old, today)
            assert hits(reference, [old, today], prompt, **fields) == [0, FULL_HIT]


def test_an_experiment_on_one_engine_gives_no_wrong_kv_to_another(site, run):
    connector = ledger(site.store.master_address)
    before, after = run.prompt(), run.prompt()
    with site.start(kv_transfer_config=connector) as steered, site.start(kv_transfer_config=connector) as untouched:
        plain = steered.ask(before)
        replay([in_ranks("steer", 1.0), RESET_CONNECTOR], steered)
        assert not steered.compute(before).equal(plain)
        assert hits(steered, [steered], before) == [0]
        steered.ask(after)
        assert hits(untouched, [untouched], after) == [0]
        assert hits(untouched, [untouched], before) == [FULL_HIT]
        assert (steered.gauge("alone"), untouched.gauge("alone")) == (1, 0)
        assert "replaces UnquantizedLinearMethod.apply" in steered.log.read_text()


def test_an_engine_with_packed_weights_is_isolated_says_why_and_goes_on_saving(site, run):
    packed = {"worker_cls": "auto", "worker_extension_cls": "tests.real.e2e.rl.packed.Trainer"}
    connector = ledger(site.store.master_address)
    engines = [
        site.shared(**packed),
        *(site.shared(**packed, kv_transfer_config=connector, seed=seed) for seed in (1, 2)),
    ]
    reference, first, second = engines
    prompt = run.prompt()
    replay([in_ranks("probe")], *engines)
    assert hits(reference, [first, second], prompt, salt="0") == [0, FULL_HIT]

    replay([in_ranks("negate_embeddings")], *engines)
    assert hits(reference, [first, second], prompt, salt="1") == [0, 0]
    assert (first.gauge("alone"), first.gauge("muted")) == (1, 0)
    (line,) = (line for line in first.log.read_text().splitlines() if "shares with nobody" in line)
    assert "packed" in line

    assert first.do("reset_prefix_cache")
    assert hits(reference, [first], prompt, salt="1") == [FULL_HIT]
    assert hits(reference, [first], prompt, salt="0") == [0]
