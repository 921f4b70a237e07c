"""A sibling under vLLM's MultiConnector loads within the step and fails: nothing that rests on its load is stored by us.

Real scheduler, real MultiConnector, real store; the sibling is a connector of a few lines that fills blocks, or does not.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar

import pytest
import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorRole,
    SupportsHMA,
)
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector

from kvledger_conformance.engine import oracle
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, FaultyConnector, LiveEngine

BLOCK = 4
LOADED = 2
"""Blocks that the sibling offers."""


@dataclass
class Fill(KVConnectorMetadata):
    """Blocks to fill, with their indices and all tokens up to the end of each."""

    blocks: list[tuple[int, int, tuple[int, ...]]] = field(default_factory=list)


class Sibling(KVConnectorBase_V1, SupportsHMA):
    """Loads the first blocks of requests whose id says so, within the step."""

    fails: ClassVar[frozenset[int]]
    """Which of a request's blocks do not arrive."""

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any = None) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._told = Fill()
        self._lost: set[int] = set()
        self._caches: list[torch.Tensor] = []

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        wanted = request.request_id.startswith("loads") and num_computed_tokens < LOADED * BLOCK
        return (LOADED * BLOCK - num_computed_tokens, False) if wanted else (0, False)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        first = LOADED - num_external_tokens // BLOCK
        table = blocks.get_block_ids()[0]
        tokens = tuple(request.prompt_token_ids)
        self._told.blocks += [(i, table[i], tokens[: (i + 1) * BLOCK]) for i in range(first, LOADED)]

    def build_connector_meta(self, scheduler_output: Any) -> Fill:
        told, self._told = self._told, Fill()
        return told

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        self._caches = list(kv_caches.values())

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        told = self._get_connector_metadata()
        assert isinstance(told, Fill)
        for index, block, tokens in told.blocks:
            if index in self.fails:
                self._lost.add(block)
                continue
            images = [oracle.block_image(tokens, BLOCK, layer, 0, 0) for layer in range(len(oracle.LAYERS))]
            for cache, image in zip(self._caches, images, strict=True):
                cache[block].view(torch.int64).view(-1)[:] = torch.tensor(image)

    def get_block_ids_with_load_errors(self) -> set[int]:
        lost, self._lost = self._lost, set()
        return lost

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, dict[str, Any] | None]:
        return False, None

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Everything was loaded in `start_load_kv`."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any) -> None:
        """Stores nothing."""

    def wait_for_save(self) -> None:
        """Stores nothing."""


class Both(MultiConnector):
    """The sibling first, kvledger second; what MultiConnector does not have is asked of kvledger."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._connectors[1], name)


def beside_sibling(ours: dict[str, Any]) -> dict[str, Any]:
    """MultiConnector's settings with the sibling and kvledger."""
    child = {"kv_connector_module_path": __name__, "kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
    return {
        "connectors": [
            {**child, "kv_connector": "Sibling"},
            {**child, "kv_connector": FaultyConnector.__name__, "kv_connector_extra_config": ours},
        ]
    }


@pytest.fixture
def engine_with(engines) -> Callable[..., LiveEngine]:
    """Makes an engine whose sibling fails, or does not."""

    def made(*, fails: bool | frozenset[int], depth: int = 1) -> LiveEngine:
        Sibling.fails = fails if isinstance(fails, frozenset) else frozenset(range(LOADED if fails else 0))
        engine: LiveEngine = engines(connector=Both, around=beside_sibling, load_failures="recompute", depth=depth)
        return engine

    return made


@pytest.mark.parametrize(("others", "depth"), [([], 1), (["sharer"], 1), ([], 2)])
def test_what_rests_on_a_lost_load_is_not_stored(engine_with, others, depth):
    engine = engine_with(fails=True, depth=depth)
    if depth > 1:  # vLLM itself delivers what the second step computed on the lost blocks (upstream bug K3)
        engine.past = frozenset({"computes-on-right-bytes", "outputs-right", "load-errors-complete"})
    engine.add("loads", PROMPT)
    for name in others:
        engine.add(name, PROMPT)
    for _ in range(2 * depth - 1):
        engine.step()
    assert engine.ranks[0].connector.rank_side.wait_idle(HANG_S)  # before anything is computed again in place
    if depth > 1:  # vLLM 0.35 never samples the last token of this request, with or without kvledger (contract R-24)
        engine.run(lambda: engine.requests["loads"].num_output_tokens >= 3)
        engine.abort("loads")
    engine.run_to_idle()
    assert engine.stored_keys() == []
    engine.assert_idle()
    if depth == 1:
        engine.add("next", PROMPT)
        engine.assert_right()


@pytest.mark.parametrize("fails", [False, True])
def test_nothing_is_stored_any_more_until_a_reset_succeeds_and_hits_go_on(engine_with, caplog, fails):
    engine = engine_with(fails=fails)
    engine.serve("stored before", PROMPT)
    before = set(engine.stored_keys())
    assert len(before) == len(PROMPT) // BLOCK
    engine.serve("loads", list(range(300, 320)))
    engine.scheduler.reset_prefix_cache()  # without a word to connectors: as if other requests had taken all blocks
    engine.serve("hits", [*PROMPT, *range(500, 520)])
    snapshot = engine.connector.snapshot()
    assert (snapshot["mute"], snapshot["hit_tokens"]) == (True, len(PROMPT))
    assert snapshot["faults"] == {"another connector loads": 1}
    assert set(engine.stored_keys()) == before

    assert engine.scheduler.reset_prefix_cache(reset_connector=True)
    engine.serve("stored again", PROMPT)
    assert len(engine.stored_keys()) == 2 * len(before)
    engine.assert_right()


def test_nothing_rests_on_a_lost_block_of_which_there_is_an_older_copy(engine_with):
    """The sibling brings the first block and loses the second. A request that has the older copy of it shares what is
    computed on the lost one, and vLLM itself goes on with that."""
    engine = engine_with(fails=frozenset([1]))
    engine.past = frozenset({"computes-on-right-bytes", "outputs-right"})
    engine.serve("first", PROMPT)
    first = engine.pool.get_cached_block(engine.requests["first"].block_hashes[0], [0])
    assert first is not None
    engine.pool.evict_blocks({first[0].block_id})
    longer = [*PROMPT, *range(300, 308)]
    engine.add("loads again", longer)
    engine.add("shares", [*longer, *range(400, 408)])
    engine.step()
    assert engine.ranks[0].connector.rank_side.wait_idle(HANG_S)
    engine.run_to_idle()
    for name in ("computes what was evicted", "hits all of it"):
        engine.serve(name, [*longer, *range(400, 412)])
    assert engine.poisoned() == []
    engine.assert_idle()
