"""One chat on the engine of a published recipe. It only reports what happened, and the tests judge the report."""

import contextlib
import copy
import os
import random
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from vllm.config import KVTransferConfig
from vllm.distributed import get_pp_group

from kvledger.local_store.attachment import show_local_store
from kvledger.plugin import NAME
from kvledger.settings.loading import load_settings
from tests.simulated.published.catalog import Deployment
from tests.simulated.published.engine import Engine
from tests.simulated.published.model import Model, as_rank, build_model
from tests.simulated.published.recipes import IN_TREE, STORE_RECIPES, Recipe, store_part
from tests.simulated.published.trial import Objects
from tests.support.secret_files import FIRST, write_secrets

ON_THIS_HOST = {
    "protocol": "tcp",
    "device_name": "",
    "mode": "standalone-store",
    "global_segment_size": 0,
    "local_buffer_size": "16MB",
}
"""The changes to a recipe's file. The store of the trials has the memory, because it outlives each engine."""
LAYERS = 4
"""The recipes' models have each kind of layer among so many layers."""
TEXT = random.Random(0).choices(range(100, 9000), k=32768)
"""Each prompt is a beginning of this text."""


def with_kvledger(deployment: Deployment, name: str, lengths: list[int]) -> dict[str, Any]:
    """In the turns `kvledger`, each hit comes from the store. In the turns `warm`, the chat goes on in vLLM's own cache."""
    with _built(deployment, STORE_RECIPES[name], NAME) as model:
        engine = Engine(model)
        report = {"kvledger": _turns(engine, lengths, forgets=True)}
        # Where groups have unequal blocks, this hit ends with a block of one group and within a block of another.
        smallest = min(model.block_tokens.values())
        block_end = (lengths[-1] // smallest + 1) * smallest
        report["warm"] = _turns(engine, [block_end + 20, block_end + 300], forgets=False)
        engine.forget()  # it fails if kvledger still holds blocks
        faults = Counter(engine.scheduler.connector.snapshot()["faults"])
        for rank in engine.ranks:
            faults.update(rank.connector.rank_side.snapshot().faults)
        return report | {"faults": faults}


def without_kvledger(deployment: Deployment, name: str, lengths: list[int]) -> dict[str, Any]:
    """In the turns `own`, the engine has no connector. In the turns `in_tree`, each hit comes from the store."""
    with _built(deployment, STORE_RECIPES[name], IN_TREE) as model:
        return {
            "own": _turns(Engine(model.with_connector(None)), lengths, forgets=False),
            "in_tree": _turns(_in_tree_engine(model), lengths, forgets=True),
        }


@contextlib.contextmanager
def _built(deployment: Deployment, recipe: Recipe, connector: str) -> Iterator[Model]:
    """The recipe's model beside an empty store. NIXL has a say in the cache's layout, but does not run."""
    master = show_local_store(load_settings({}, os.environ)).master_address
    objects = Objects()
    for prefix in ("kvl", "model"):  # the in-tree connector's keys begin with the name of the model's folder
        objects.remove(prefix)
    with tempfile.TemporaryDirectory() as folder, mock.patch("tests.simulated.published.smaller.FEW_LAYERS", LAYERS):
        os.environ.update(recipe.environment(Path(folder), master, **ON_THIS_HOST), VLLM_RPC_BASE_PATH=folder)
        os.environ.pop(
            "VLLM_USE_RUST_FRONTEND", None
        )  # no front end runs, so kvledger need not open a port for metrics
        whole = KVTransferConfig(**recipe.with_connector(connector))
        if connector == NAME:  # the steps of the migration guide, without which kvledger refuses to start
            os.environ["KVLEDGER_STORE_SECRET"] = write_secrets(Path(folder) / "secret", FIRST)
            whole.kv_load_failure_policy = "recompute"
        model = build_model(
            deployment, Path(folder), few_layers=True, kv_transfer_config=whole, **recipe.simulated_flags
        )
        alone = copy.deepcopy(store_part(recipe.connector)) | {"kv_connector": connector}
        yield model.with_connector(KVTransferConfig(**alone))


def _in_tree_engine(model: Model) -> Engine:
    """The in-tree connector's pipeline stages exchange their keys' prefixes, but here the ranks start one after another."""
    of_stage = {}

    def all_gather(gathered: list[Any], own: Any, **_: object) -> None:
        of_stage[get_pp_group().rank_in_group] = own
        gathered[:] = [of_stage.get(stage, own) for stage in range(len(gathered))]

    with mock.patch("torch.distributed.all_gather_object", all_gather):
        engine = Engine(model)
        with as_rank(model.config, 0):  # this rank answers lookups, and now all stages have spoken
            engine.ranks[0].connector.connector_worker._init_lookup_key_prefixes()
    return engine


def _turns(engine: Engine, lengths: list[int], *, forgets: bool) -> list[dict[str, Any]]:
    """Serves a prompt of each length. With `forgets`, vLLM's own cache is emptied before each prompt."""
    turns = []
    for length in lengths:
        if forgets:
            engine.forget()
        answer = engine.ask(TEXT[:length])
        turns.append({"computed": length - answer.hit_tokens, "loaded": answer.loaded, "wrong": answer.wrong})
    return turns
