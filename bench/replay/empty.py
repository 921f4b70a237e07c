"""A connector that does nothing. Its cost is the cost of calling the hooks, which no connector can avoid."""

from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA


class EmptyConnector(KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    def _nothing(self, *_args: Any, **_kwargs: Any) -> None:
        pass

    update_state_after_alloc = start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _nothing

    def get_num_new_matched_tokens(self, *_args: Any) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, *_args: Any) -> KVConnectorMetadata:
        return KVConnectorMetadata()

    def request_finished_all_groups(self, *_args: Any) -> tuple[bool, None]:
        return False, None
