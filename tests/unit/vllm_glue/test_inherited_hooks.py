"""MultiConnector combines the answers of its children, so a default that kvledger inherits can turn off a sibling's feature.

Each hook of vLLM is either defined in `connector.py`, or listed here with the reason why its default is right.
"""

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector

from kvledger.connector import MooncakeLedgerConnector
from tests.support.releases import since

TOLD = "Each child is told, and no child answers."
OF_THE_LOADER = "Only the child that loads is asked."
RANGES = "Each child chooses range loads for itself, and kvledger loads only whole hits."
NOT_ASKED = "MultiConnector does not ask its children."

REVIEWED = {
    "all_children_support_hma": "All children must agree. kvledger has the base class SupportsHMA.",
    "get_finished_count": "None makes vLLM wait for all ranks, as kvledger's loads need. NIXL answers None, too.",
    "get_mem_pool_context": "Only one child may have a pool, and None leaves the pool to a sibling.",
    "has_unordered_loads": "One child is enough, so a sibling keeps its deferred frees. kvledger's loads have a fence.",
    "requests_sliding_window_replay": (
        "All children must agree, so kvledger turns off UMBP's rebuild_sliding_window. That is intended: the replay is "
        "approximate, and True would also turn the replay on where kvledger is the only connector."
    ),
    "clear_connector_metadata": TOLD,
    "finish_forward": TOLD,
    "handle_preemptions": TOLD,
    "reset_capture_state": TOLD,
    "set_host_xfer_buffer_ops": TOLD,
    "set_xfer_handshake_metadata": TOLD,
    "get_loaded_kv_cache_group_ids": OF_THE_LOADER,
    "get_loaded_kv_cache_group_ids_for_prefix": OF_THE_LOADER,
    "get_loadable_window_group_ids": RANGES,
    "load_range_alignment": RANGES,
    "supports_load_range": RANGES,
    "update_state_after_alloc_for_range": RANGES,
    "checkpoint_prepare": NOT_ASKED,
    "checkpoint_restore": NOT_ASKED,
    "get_kv_connector_kv_cache_events": NOT_ASKED,
    "has_connector_metadata": NOT_ASKED,
    "role": NOT_ASKED,
    "supports_checkpoint": NOT_ASKED,
    "sub_connectors": "This only lists the children.",
}


def hooks_of(*classes):
    return {name for one in classes for name in vars(one) if not name.startswith("_")}


INHERITED = hooks_of(KVConnectorBase_V1, MultiConnector) - hooks_of(MooncakeLedgerConnector)


def test_each_inherited_hook_is_reviewed():
    assert INHERITED - REVIEWED.keys() == set()


def test_a_hook_is_reviewed_again_when_multi_connector_begins_to_combine_it():
    uncombined = {name for name, reason in REVIEWED.items() if reason in (NOT_ASKED, RANGES)}
    assert uncombined & hooks_of(MultiConnector) == set()


def test_multi_connector_passes_on_each_hook_that_kvledger_defines():
    defined = hooks_of(MooncakeLedgerConnector) & hooks_of(KVConnectorBase_V1)
    assert defined - hooks_of(MultiConnector) == set()


@since(36)
def test_no_review_is_outdated():
    assert REVIEWED.keys() - INHERITED == set()
