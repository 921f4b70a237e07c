"""Workers for `--worker-cls` whose second rank differs from the first, as a pipeline stage or another host may."""

from unittest import mock

import torch
from vllm.v1.worker.cpu_worker import CPUWorker

from kvledger.connector import MooncakeLedgerConnector
from kvledger.settings.place import HostId


class EditsAnOverride(CPUWorker):
    def load_model(self, **options):
        super().load_model(**options)
        if self.rank == 1:
            self.model_config.hf_overrides["rope_scaling"]["only_here"] = True


class IsOnAnotherHost(CPUWorker):
    """The host is simulated: only its name and its network's id differ."""

    def initialize_from_config(self, kv_cache_config):
        place = HostId("beta", "another") if self.rank == 1 else HostId.here()
        with mock.patch.object(HostId, "here", return_value=place):
            super().initialize_from_config(kv_cache_config)


class HasAForeignCache(CPUWorker):
    def initialize_from_config(self, kv_cache_config):
        register = MooncakeLedgerConnector.register_kv_caches
        more = {"foreign": torch.zeros(4)} if self.rank == 1 else {}
        with mock.patch.object(
            MooncakeLedgerConnector, "register_kv_caches", lambda connector, caches: register(connector, caches | more)
        ):
            super().initialize_from_config(kv_cache_config)


class ComputesOtherKv(CPUWorker):
    def load_model(self, **options):
        super().load_model(**options)
        if self.rank == 1:
            # vLLM's backend for Transformers calls `forward` directly, so a hook would not run.
            attention = self.model_runner.get_model().model.layers[0].self_attn.attn
            forward = attention.forward
            attention.forward = lambda query, key, value: forward(query, key, value + 1)
