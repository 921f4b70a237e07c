"""Building an engine around a connector, in vLLM's order: ranks first, then the scheduler."""

from collections.abc import Callable
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from kvledger_conformance.engine import compat
from kvledger_conformance.engine.engine import Engine, VirtualClock
from kvledger_conformance.engine.memory import Rank
from kvledger_conformance.store.world import World


def build_engine(
    kind: type[Engine],
    shape: compat.Shape,
    world: World,
    clock: VirtualClock,
    connector_class: Any,
    config: Callable[..., Any],
    side: str = "",
) -> Engine:
    """An engine of class `kind`; `config` makes the vLLM configuration of a rank. Its clients' names begin with `side`."""
    ranks: list[Rank] = []
    try:
        for index in range(shape.ranks):
            world.building = f"{side}rank{index}"
            with compat.as_rank(index, shape), compat.cpu_worker(), world.acting_as(world.building):
                own, cache = config(rank=index), compat.make_cache_config(shape, index)
                connector = connector_class(own, KVConnectorRole.WORKER, cache)
                ranks.append(Rank.build(index, connector, own, shape, world))
                world.streams[world.building] = ranks[-1].stream
        world.building = f"{side}lookup"
        with compat.as_rank(0, shape), world.acting_as(world.building):
            scheduler = compat.make_scheduler(shape, config())
        _shake_hands(scheduler.connector, ranks, shape, world)
    except BaseException:
        for rank in ranks:
            rank.connector.shutdown()
        raise
    aggregator = KVOutputAggregator.from_connector(scheduler.connector, shape.ranks)
    hasher = compat.make_hasher(shape.unit or shape.block_size, compat.hashed_ahead(scheduler.vllm_config))
    engine = kind(shape, world, clock, scheduler, ranks, aggregator, hasher)
    if shape.depth > 1:
        from kvledger_conformance.engine.core import AsyncCore, Workers

        engine.core = AsyncCore(scheduler.vllm_config, scheduler, Workers(engine.launch))
    return engine


def _shake_hands(connector: Any, ranks: list[Rank], shape: compat.Shape, world: World) -> None:
    """As vLLM does before the first step, give the scheduler's connector what each rank has to say of itself."""
    said: dict[tuple[int, int], Any] = {}
    for rank in ranks:
        with compat.as_rank(rank.index, shape), world.acting_as(rank.client):
            metadata = rank.connector.get_handshake_metadata()
        stage, place = shape.place_of(rank.index)
        if shape.context_ranks > 1:  # only then do the ranks that divide a prompt hold different KV
            place += rank.index % shape.prefill_ranks * shape.tp
        if metadata is not None:
            said.setdefault((stage, place), metadata)
    connector.set_xfer_handshake_metadata_pp_aware(said)
