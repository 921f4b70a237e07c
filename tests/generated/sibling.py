"""A second connector under MultiConnector. It stands in for NIXL or an offloading connector, whose timing no test can choose.

It has the right KV of every request, and loads as the request's turn says.
"""

from dataclasses import dataclass

import numpy
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorTransferResults,
    SupportsHMA,
)

from tests.published.marks import MarkedCache, Span, digests
from tests.published.model import Model

STEPS = {"within the step": 0, "early": 0, "in vain": 3, "late": 8}
"""After so many steps a load ends."""


@dataclass(frozen=True)
class Load:
    request_id: str
    how: str
    spans: list[Span]


@dataclass
class Loads(KVConnectorMetadata):
    loads: list[Load]


class Sibling(KVConnectorBase_V1, SupportsHMA):
    """The fleet gives the scheduler's connector its `model`, and a rank's connector its `cache`."""

    model: Model
    cache: MarkedCache
    supports_divergent_local_hybrid_hits = True
    requires_kv_delivery = False

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._local_tokens: dict[str, int] = {}
        self._accepted: list[Load] = []
        self._step = 0
        self._ending: dict[int, list[Load]] = {}
        self._results = KVConnectorTransferResults()

    @classmethod
    def supports_lookahead_block_hashes(cls, _config):
        return True

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        order = (request.kv_transfer_params or {}).get("sibling")
        if order is None or request.num_preemptions in order["loaded"]:
            return 0, False
        end = request.num_tokens - max(1, self.model.config.num_hash_lookahead_tokens)
        if order["has"] == "half":
            end //= 2
        if order["has"] != "tokens":
            end -= end % self.model.common_block_tokens
        if end <= num_computed_tokens:
            return 0, False
        self._local_tokens[request.request_id] = num_computed_tokens
        return end - num_computed_tokens, order["how"] != "within the step"

    def update_state_after_alloc(self, request, blocks, num_external_tokens):
        start = self._local_tokens.pop(request.request_id, 0)
        if not num_external_tokens:
            return
        order = request.kv_transfer_params["sibling"]
        order["loaded"].append(request.num_preemptions)
        content = None if order["how"] == "in vain" else digests(list(request.all_token_ids))
        tables, stop = blocks.get_block_ids(), start + num_external_tokens
        spans = [Span(group, numpy.array(tables[group]), start, stop, content) for group in self.model.block_tokens]
        self._accepted.append(Load(request.request_id, order["how"], spans))

    def build_connector_meta(self, _output):
        loads, self._accepted = self._accepted, []
        return Loads(loads)

    def request_finished_all_groups(self, _request, _block_ids):
        return False, None

    def start_load_kv(self, _context, **_):
        self._step += 1
        for load in self._get_connector_metadata().loads:
            self._ending.setdefault(self._step + STEPS[load.how], []).append(load)
        for load in self._ending.pop(self._step, []):
            for span in load.spans:
                self.cache.write(span)
            if load.how != "within the step":
                self._results.finished_recving.add(load.request_id)
            if load.how == "in vain":
                self._results.failed_recving.add(load.request_id)

    def get_transfer_results(self, _finished):
        results, self._results = self._results, KVConnectorTransferResults()
        return results

    def wait_for_save(self, *_, **__):
        """It saves nothing, and loads all layers at once."""

    wait_for_layer_load = save_kv_layer = wait_for_save
