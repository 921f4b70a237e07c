"""`store_secret` through the real connector: who is refused, who shares, and what the log and the metrics say."""

import subprocess
import sys

import pytest
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from kvledger.assembly import Parts
from kvledger.errors import ConfigError
from kvledger.observe import metrics
from kvledger.secret import Secret
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, FaultyConnector, connect_faulty_store, on_embedded
from tests.support.processes import environment
from tests.support.secret_files import FIRST, SECOND, write_secrets


def info_of(engine) -> dict[str, str]:
    news = engine.connector.scheduler_side.sharing.news("another epoch", has_own_epoch=False)
    (series,) = (name for name, value in news.items() if value and name.startswith(metrics.INFO.series("")))
    return dict(zip(metrics.INFO.labels, series.split(metrics.SEPARATOR)[1:], strict=True))


def test_engines_with_different_secrets_share_nothing_and_show_it(engines, store, tmp_path, caplog, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # or the first test engine would set it for the others
    caplog.set_level("INFO", "kvledger")
    first = engines(store_secret=write_secrets(tmp_path / "first", FIRST))
    by_name = store.master_address.replace("127.0.0.1", "localhost")
    second = engines(store_secret=write_secrets(tmp_path / "second", SECOND), master_server_address=by_name)
    assert "unencrypted" not in caplog.text
    plain = engines(store_secret="off")
    assert [engine.serve("a", PROMPT) for engine in (plain, first, second)] == [0, 0, 0]

    shown = [info_of(engine) for engine in (first, second, plain)]
    assert [one["secret"] for one in shown] == [Secret(FIRST).fingerprint, Secret(SECOND).fingerprint, ""]
    (group,) = {one["sharing_group"] for one in shown}
    assert info_of(engines(tenant_id="a"))["sharing_group"] not in (group, "")
    assert f"objects are encrypted with secret {Secret(FIRST).fingerprint}" in caplog.text
    assert "saves KV unencrypted, because store_secret is off" in caplog.text
    assert FIRST.hex()[:16] not in caplog.text


def test_an_engine_on_an_own_master_needs_a_choice(engines):
    with pytest.raises(ConfigError, match=r"(?s)store_secret.*kvledger secret new.*KVLEDGER_STORE_SECRET=off"):
        engines(store_secret="auto")
    engines(store_secret="auto", role="kv_consumer", enable_lookup=False)


def test_serve_refuses_before_it_loads_vllm(store):
    command = [sys.executable, "-X", "importtime", "-m", "kvledger", "serve", "model"]
    variables = environment(MOONCAKE_MASTER=store.master_address)
    ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert (ended.returncode, "\n    export KVLEDGER_STORE_SECRET=off\n" in ended.stderr) == (1, True)
    assert " torch\n" not in ended.stderr


class OwnClient(FaultyConnector):
    parts = Parts(connect_store=connect_faulty_store, record_fence=FaultyConnector.parts.record_fence)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("settings", "cause"),
    [({"connector": OwnClient}, "a store client of its own"), ({"transfer_mode": "direct"}, "direct transfers")],
)
def test_an_engine_that_stays_plain_on_the_local_store_says_why(engines, store, caplog, settings, cause):
    engine = engines(around=on_embedded(store.directory), **settings)
    assert info_of(engine)["secret"] == ""
    (warning,) = (line for line in caplog.messages if "saves KV unencrypted" in line)
    assert cause in warning


class RanksArePlain(FaultyConnector):
    def __init__(self, vllm_config, role, kv_cache_config):
        if role is KVConnectorRole.WORKER:
            transfer = vllm_config.kv_transfer_config
            transfer.kv_connector_extra_config = transfer.kv_connector_extra_config | {"store_secret": "off"}
        super().__init__(vllm_config, role, kv_cache_config)


def test_a_rank_without_the_schedulers_secret_is_refused(engines):
    with pytest.raises(ConfigError, match=r"store_secret.*the same secrets"):
        engines(connector=RanksArePlain)
