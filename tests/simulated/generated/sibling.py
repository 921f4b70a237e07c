"""A second connector under MultiConnector. It stands in for NIXL or an offloading connector, whose timing no test can choose.

It has the KV of every request, and loads as the request's turn says. Like an offloading connector, it notices new weights
only by a reset.
"""

import math
from dataclasses import dataclass

import numpy
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.v1.request import RequestStatus

from tests.simulated.published.marks import MarkedCache, Span
from tests.simulated.published.model import Model
from tests.simulated.published.runner import Runner, Weights

STEPS = {"within the step": 0, "early": 0, "in part within the step": 0, "in vain": 3, "in part": 3, "late": 8}
"""After so many steps a load ends. A load "in part" reports its last block, which vLLM takes only with one cache group."""
SEND_STEPS = 5
ANSWERED = (RequestStatus.FINISHED_STOPPED, RequestStatus.FINISHED_LENGTH_CAPPED)


@dataclass(frozen=True)
class Load:
    request_id: str
    how: str
    spans: list[Span]


@dataclass
class Loads(KVConnectorMetadata):
    loads: list[Load]
    sent: set[str]


def _client_of(request):
    return (request.kv_transfer_params or {}).get("sibling")


class Sibling(KVConnectorBase_V1, SupportsHMA):
    """The fleet gives each connector its `model`, the scheduler's connector its `runner`, and a rank's connector its `cache`."""

    model: Model
    runner: Runner
    cache: MarkedCache
    supports_divergent_local_hybrid_hits = True
    requires_kv_delivery = False

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._weights: Weights | None = None
        """Those of the first request since the last reset."""
        self._local_tokens: dict[str, int] = {}
        self._accepted: list[Load] = []
        self._step = 0
        self._sending: dict[int, set[str]] = {}
        self._bad_blocks: set[int] = set()
        self._ending: dict[int, list[Load]] = {}
        self._results = KVConnectorTransferResults()

    @classmethod
    def supports_lookahead_block_hashes(cls, _config):
        return True

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        client = _client_of(request)
        if client is None or client.turn.sibling is None or request.num_preemptions in client.sibling_loads:
            return 0, False
        end = request.num_tokens - max(1, self.model.config.num_hash_lookahead_tokens)
        if client.turn.sibling_has == "half":
            end //= 2
        if client.turn.sibling_has != "tokens":
            end -= end % self.model.common_block_tokens
        if end <= num_computed_tokens:
            return 0, False
        self._local_tokens[request.request_id] = num_computed_tokens
        return end - num_computed_tokens, "within the step" not in client.turn.sibling

    def update_state_after_alloc(self, request, blocks, num_external_tokens):
        self._weights = self._weights or self.runner.weights
        start = self._local_tokens.pop(request.request_id, 0)
        if not num_external_tokens:
            return
        client = _client_of(request)
        client.sibling_loads.append(request.num_preemptions)
        content = None if client.turn.sibling == "in vain" else client.script.at(request.num_prompt_tokens).digests
        tables, stop = blocks.get_block_ids(), start + num_external_tokens
        adapter = client.turn.adapter
        is_new_adapter = adapter in self.runner.weights.adapters.keys() - self._weights.adapters.keys()
        shift = (self.runner.weights if is_new_adapter else self._weights).shift(adapter)
        spans = []
        for group in self.model.block_tokens:
            first = min(start, self._first_unfilled(group, blocks.blocks[group], client.turn.sibling))
            spans.append(Span(group, numpy.array(tables[group]), first, stop, content, shift))
        self._accepted.append(Load(request.request_id, client.turn.sibling, spans))

    def _first_unfilled(self, group, blocks, how):
        """Beside a recurrent state, the hit of a window can end before the tokens that vLLM calls computed (contract C-06).

        NIXL loads each block without a hash. Within a step all blocks have hashes, so MoRIIO loads the whole window.
        """
        if not self.model.state_groups or group not in self.model.sparse_groups:
            return math.inf
        if "within the step" in how:
            return 0
        unfilled = (index for index, block in enumerate(blocks) if not block.is_null and block.block_hash is None)
        return next(unfilled, math.inf) * self.model.block_tokens[group]

    def reset_cache(self):
        self._weights = None

    def build_connector_meta(self, _output):
        loads, self._accepted = self._accepted, []
        self._step += 1
        return Loads(loads, self._sending.pop(self._step, set()))

    def request_finished_all_groups(self, request, _block_ids):
        client = _client_of(request)
        sends = client is not None and client.turn.sibling_sends and request.status in ANSWERED
        if sends:
            self._sending.setdefault(self._step + SEND_STEPS, set()).add(request.request_id)
        return sends, {"of_sibling": True} if client and client.turn.sibling_sends else None

    def start_load_kv(self, _context, **_):
        self._step += 1
        self._results.finished_sending |= self._get_connector_metadata().sent
        for load in self._get_connector_metadata().loads:
            self._ending.setdefault(self._step + STEPS[load.how], []).append(load)
        for load in self._ending.pop(self._step, []):
            for span in load.spans:
                self.cache.write(span)
            if "in part" in load.how:
                self._lose_last_block(*load.spans)
            if "within the step" not in load.how:
                self._results.finished_recving.add(load.request_id)
            if load.how == "in vain":
                self._results.failed_recving.add(load.request_id)

    def _lose_last_block(self, span: Span) -> None:
        block = int(span.table[(span.stop - 1) // self.model.common_block_tokens])
        self.cache.spoil([block])
        self._bad_blocks.add(block)

    def get_block_ids_with_load_errors(self):
        blocks = self._bad_blocks
        self._bad_blocks = set()
        return blocks

    def get_transfer_results(self, _finished):
        results, self._results = self._results, KVConnectorTransferResults()
        return results

    def wait_for_save(self, *_, **__):
        """It saves nothing, and loads all layers at once."""

    wait_for_layer_load = save_kv_layer = wait_for_save
