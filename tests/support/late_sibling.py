"""A connector beside kvledger that offers all whole blocks of a preempted request, and never fills them."""

from typing import ClassVar

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector

from tests.support.live import SHAPE, FaultyConnector


class Nothing(KVConnectorMetadata):
    pass


class LateSibling(KVConnectorBase_V1, SupportsHMA):
    given_up: ClassVar[set[str]] = set()
    """A test adds a request's id to end its load."""

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        whole_blocks = (request.num_tokens - 1) // SHAPE.block_size * SHAPE.block_size
        tokens = whole_blocks - num_computed_tokens if request.num_preemptions else 0
        return tokens, tokens > 0

    def get_finished(self, finished_req_ids):
        ended, LateSibling.given_up = LateSibling.given_up, set()
        return None, ended

    def build_connector_meta(self, scheduler_output):
        return Nothing()

    def request_finished_all_groups(self, request, block_ids):
        return False, None

    def _ignore(self, *_, **__):
        pass

    update_state_after_alloc = start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _ignore


class WithLateSibling(MultiConnector):
    """kvledger answers what MultiConnector does not have."""

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._connectors[1], name)


def _settings(ours):
    child = {"kv_connector_module_path": __name__, "kv_role": "kv_both"}
    sibling = child | {"kv_connector": LateSibling.__name__}
    kvledger = child | {"kv_connector": FaultyConnector.__name__, "kv_connector_extra_config": ours}
    return {"connectors": [sibling, kvledger]}


BESIDE_LATE_SIBLING = {"connector": WithLateSibling, "around": _settings, "load_failures": "recompute"}
"""Arguments of `live_engine`."""


def _twice(settings):
    _, ours = _settings(settings)["connectors"]
    empty = ours | {"kv_connector_extra_config": settings | {"cache_prefix": f"other-{settings['cache_prefix']}"}}
    return {"connectors": [empty, ours]}


TWO_KVLEDGERS = BESIDE_LATE_SIBLING | {"around": _twice}
"""The first has another `cache_prefix`."""
