"""Programs for 0.7.0 with their own parts. They stay as they are: change kvledger if they fail."""

import json
import os
import random
import sys
from pathlib import Path
from unittest import mock

from vllm.config import KVTransferConfig
from vllm.engine.arg_utils import EngineArgs

from kvledger import plugin
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.local_store.attachment import ensure_local_store
from kvledger.scheduler.side import SchedulerSide
from kvledger.settings.loading import load_settings
from kvledger.worker.fence import Fence
from kvledger_conformance.engine.compat import TINY_MODEL
from tests.support.live import PROMPT, connect_faulty_store, live_engine

pool_sizes = {}


def no_fence(_):
    return Fence(None)


class OwnTransport(MooncakeLedgerConnector):
    """Its client uses TCP, whatever `protocol` says."""

    parts = Parts(connect_store=connect_faulty_store, record_fence=no_fence)


class LateParts(MooncakeLedgerConnector):
    def __init__(self, vllm_config, role, kv_cache_config):
        self.parts = OwnTransport.parts
        super().__init__(vllm_config, role, kv_cache_config)


class FetchesItsSecret(MooncakeLedgerConnector):
    parts = Parts(record_fence=no_fence)

    def __init__(self, vllm_config, role, kv_cache_config):
        secret = Path(vllm_config.kv_transfer_config.kv_connector_extra_config["secret_file"])
        secret.touch(0o600)
        secret.write_text(random.Random(0).randbytes(32).hex())
        super().__init__(vllm_config, role, kv_cache_config)


class SideWithPool(SchedulerSide):
    def hear_of_space(self, read_space):
        pool_sizes["hear_of_space"] = self.pool.num_gpu_blocks
        super().hear_of_space(read_space)

    def record_requests(self, directory, read_space):
        pool_sizes["record_requests"] = self.pool.num_gpu_blocks
        super().record_requests(directory, read_space)


class ReadsThePool(MooncakeLedgerConnector):
    parts = Parts(record_fence=no_fence, scheduler_side=SideWithPool)


def configure(folder, connector, settings):
    """`LLM` begins with this call."""
    (folder / "config.json").write_text(json.dumps(TINY_MODEL))
    transfer = KVTransferConfig(
        kv_connector=connector.__name__,
        kv_connector_module_path=__name__,
        kv_role="kv_both",
        kv_connector_extra_config=settings,
    )
    usual = {"skip_tokenizer_init": True, "dtype": "float32", "max_model_len": 64, "enforce_eager": True}
    with mock.patch("vllm.model_executor.models.registry._run_in_subprocess", lambda inspect: inspect()):
        EngineArgs(str(folder), kv_transfer_config=transfer, **usual).create_engine_config()


def main(folder):
    """Each connector passes vLLM's configuration, and hits what it has saved."""
    plugin.register()
    store = ensure_local_store(
        load_settings({"embedded_dir": str(folder / "store"), "global_segment_size": "32MiB"}, os.environ)
    )
    no_device = {"protocol": "rdma", "device_name": "no_such_device"}
    programs = {
        OwnTransport: no_device,
        LateParts: no_device,
        FetchesItsSecret: {"secret_file": str(folder / "secret")},
        ReadsThePool: {"record_dir": str(folder / "records"), "master_http": f"127.0.0.1:{store.metrics_port}"},
    }
    try:
        for connector, settings in programs.items():
            configure(folder, connector, settings | {"master_server_address": store.master_address})
            with live_engine(store, connector=connector, cache_prefix=connector.__name__, **settings) as engine:
                assert engine.serve("first", PROMPT) == 0
                assert engine.scheduler.reset_prefix_cache()
                assert engine.serve("again", PROMPT) == 16
                engine.assert_outputs()
    finally:
        store.stop()
    assert pool_sizes == {"hear_of_space": 33, "record_requests": 33}
    assert list((folder / "records").iterdir())


if __name__ == "__main__":
    main(Path(sys.argv[1]))
