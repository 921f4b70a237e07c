"""Workers for `--worker-cls` whose second rank differs from the first, as a pipeline stage or another host may."""

from unittest import mock

import torch
from vllm.v1.worker.cpu_worker import CPUWorker

from kvledger.connector import MooncakeLedgerConnector


class EditsAnOverride(CPUWorker):
    def load_model(self, **options):
        super().load_model(**options)
        if self.rank == 1:
            self.model_config.hf_overrides["rope_scaling"]["only_here"] = True


class HasAForeignCache(CPUWorker):
    def initialize_from_config(self, kv_cache_config):
        register = MooncakeLedgerConnector.register_kv_caches
        more = {"foreign": torch.zeros(4)} if self.rank == 1 else {}
        with mock.patch.object(
            MooncakeLedgerConnector, "register_kv_caches", lambda connector, caches: register(connector, caches | more)
        ):
            super().initialize_from_config(kv_cache_config)
