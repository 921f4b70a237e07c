"""A connector that spoils the blocks of its loads after their checksums have passed, as a wrong layout would.

Import it only as `kv_connector_module_path`. KVLEDGER_TEST_FAULTS lists one fault for each prompt, in the order of their first
loads. So one engine shows several faults. Only the last rank has them.
"""

import os
from dataclasses import dataclass

import torch

from kvledger import connector
from kvledger.protocol import Job, Kind


@dataclass
class Load:
    """`layers` has the loaded blocks of each layer, the oldest first, as views of vLLM's cache."""

    job: Job
    layers: dict[str, list[torch.Tensor]]


def none(load: Load, layer: str) -> None:
    pass


def flip_bit(load: Load, layer: str) -> None:
    """The lowest bit of one number, which changes no answer."""
    block = load.layers[layer][-1].view(torch.uint8)
    block[(0,) * block.ndim] ^= 1


def flip_bit_from_disk(load: Load, layer: str) -> None:
    if load.job.from_disk:
        flip_bit(load, layer)


def swap_blocks(load: Load, layer: str) -> None:
    first, second = load.layers[layer][:2]
    kept = first.clone()
    first.copy_(second)
    second.copy_(kept)


def lose_oldest(load: Load, layer: str) -> None:
    load.layers[layer][0].zero_()


FAULTS = {fault.__name__: fault for fault in (none, flip_bit, flip_bit_from_disk, swap_blocks, lose_oldest)}


class MooncakeLedgerConnector(connector.MooncakeLedgerConnector):
    def register_kv_caches(self, kv_caches):
        super().register_kv_caches(kv_caches)
        num_blocks = self._kv_cache_config.num_blocks
        self._blocks = {name: cache.unflatten(0, (num_blocks, -1)) for name, cache in kv_caches.items()}
        self._loads: dict[str, Job] = {}
        self._faults_left = os.environ["KVLEDGER_TEST_FAULTS"].split()
        self._fault_of: dict[tuple[bytes, ...], str] = {}

    def bind_connector_metadata(self, connector_metadata):
        super().bind_connector_metadata(connector_metadata)
        self._loads |= {job.reply_to: job for job in connector_metadata.plan.jobs if job.kind is Kind.LOAD}

    def get_finished(self, finished_req_ids):
        saved, loaded = super().get_finished(finished_req_ids)
        parallel = self._vllm_config.parallel_config
        if parallel.rank == parallel.world_size - 1:
            for request_id in loaded or ():
                self._spoil(self._loads.pop(request_id))
        return saved, loaded

    def _spoil(self, job: Job) -> None:
        prompt = tuple(job.hashes)
        if prompt not in self._fault_of:
            self._fault_of[prompt] = self._faults_left.pop(0) if self._faults_left else "none"
        fault, _, layer = self._fault_of[prompt].partition(":")
        layers: dict[str, list[torch.Tensor]] = {}
        for name, block_id in zip(job.hashes, job.block_ids, strict=True):
            for one in self._kv_cache_config.kv_cache_groups[self._sides.keys.group_of(name)].layer_names:
                layers.setdefault(one, []).append(self._blocks[one][block_id])
        with torch.inference_mode():
            FAULTS[fault](Load(job, layers), layer)
