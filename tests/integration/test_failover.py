"""A real etcd, two masters, a memory owner and an engine. The leader is killed. `-s` shows the times."""

import pytest

from kvledger.errors import StoreError
from kvledger.mooncake import leader
from kvledger.mooncake.native import MooncakeClient
from tests.support.etcd import running_etcd
from tests.support.processes import python
from tests.support.storage import storage_of


@pytest.mark.deep
@pytest.mark.parametrize("oplog", [True, False], ids=["oplog", "no oplog"])
def test_answers_go_on_hits_come_back_and_the_oplog_keeps_objects(tmp_path, oplog):
    done = python("-m", "tests.support.failover", str(tmp_path), str(oplog), timeout_s=600)
    assert done.returncode == 0, done.stderr[-4000:]
    print(*(line for line in done.stdout.splitlines() if line.startswith("hits are back")))


def test_a_start_without_a_leader_ends_with_an_error_that_names_the_cause(tmp_path, monkeypatch):
    monkeypatch.setattr(leader, "ELECTION_S", 0.5)
    with running_etcd(tmp_path) as etcd:
        settings = storage_of({"master_server_address": f"etcd://{etcd}"}).client()
        with pytest.raises(StoreError) as caught:
            MooncakeClient.connect(settings, segment_bytes=0, buffer_bytes=0, name="test")
    assert caught.value.operation == "find leader"
