"""Which engines keep the keys of their start, and those of release 0.6.0."""

import os

from harness.serving import ledger
from tests.e2e.rl.frameworks import RESET, RESET_CONNECTOR, RESUME, prime_rl
from tests.e2e.rl.replicas import call, hits, in_ranks, replay
from tests.e2e.rl.weights import FULL_HIT
from tests.support.earlier import unpack
from tests.support.processes import environment
from tests.support.releases import until

PROBES = [in_ranks("probe"), in_ranks("report_device")]


@until(36)
def test_objects_of_0_6_hit_while_the_weights_are_equal(site, run, tmp_path_factory):
    connector = ledger(site.store.master_address)
    connector["kv_connector_extra_config"]["training_run"] = "run-1"
    version = call("update_weight_version", new_version="7")
    update = [call("pause_generation"), in_ranks("receive", run.weights()), version, RESUME]
    prompt = run.prompt()
    release = tmp_path_factory.mktemp("release")
    unpack("44b12d83", release)
    path = os.pathsep.join([str(release / "impl"), environment()["PYTHONPATH"]])
    with site.start({"PYTHONPATH": path}, kv_transfer_config=connector) as old:
        old.ask(prompt)
        replay(update, old)
        old.ask(prompt)
        replay(PROBES, old)
        old.ask(prompt)
        assert old.gauge("alone") == 1, "this engine does not run release 0.6.0"

    with site.start() as reference, site.start(kv_transfer_config=connector) as today:
        sleep = [call("sleep", level=1), call("wake_up"), RESET_CONNECTOR]
        there_and_back = [*prime_rl(run.weights()), *prime_rl(site.start_weights)]
        for calls in (PROBES, sleep, there_and_back, update, PROBES):
            replay([RESET, *calls], reference, today)
            assert hits(reference, [today], prompt) == [FULL_HIT], calls


def test_an_engine_with_packed_weights_is_alone_says_why_and_goes_on_saving(site, run):
    packed = {"worker_cls": "auto", "worker_extension_cls": "tests.e2e.rl.packed.Trainer"}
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
