"""A right connector: a thread saves into a folder, and a hook waits for it."""

import contextlib

import torch
from my_package import client, kernels

from tests.conformance.strangers import JoinsItsThread


class MyConnector(JoinsItsThread):
    def __init__(self, config, role, kv_cache_config):
        super().__init__(config, role, kv_cache_config)
        self.client = client.Client(config.kv_transfer_config.kv_connector_extra_config["path"])

    def has(self, key):
        return self.client.contains(key)

    def get(self, key):
        return self.client.read(key)

    def build_connector_meta(self, scheduler_output):
        """Only prompts are saved. With two steps in flight, an answer's block may be full before it has a hash."""
        jobs = super().build_connector_meta(scheduler_output)
        requests = map(self.requests.get, scheduler_output.num_scheduled_tokens)
        of_prompts = {self.name(one) for r in requests for one in r.block_hashes[: r.num_prompt_tokens // self.size]}
        jobs.saves = [(name, block) for name, block in jobs.saves if name in of_prompts]
        return jobs

    def save(self, blocks):
        for name, block in blocks:
            host = torch.empty(len(self.caches), *self.caches[0].shape[1:])
            for cache, layer in zip(self.caches, host, strict=True):
                kernels.copy_block(cache[block], layer)
            with contextlib.suppress(OSError):
                self.client.write(f"{name}@{self.rank}", host.numpy().tobytes())
