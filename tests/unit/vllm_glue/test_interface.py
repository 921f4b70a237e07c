"""The check at start, on the installed vLLM with one name or signature changed as a later release might."""

import ast
import inspect
import re
import runpy
from pathlib import Path

import pytest
import vllm
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.model_executor.model_loader import DefaultModelLoader
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.core.kv_cache_utils import FreeKVCacheBlockQueue
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.abstract import Executor
from vllm.v1.request import Request

import kvledger.connector
from kvledger.scheduler.write_policy import writes_back
from kvledger.settings.config import Settings
from kvledger.settings.releases import VLLM, text
from kvledger.vllm_glue import interface
from kvledger.vllm_glue.engine import Facts
from kvledger.vllm_glue.interface import check_hooks, check_names, check_rank_names
from tests.support import plans
from tests.support.releases import since
from tests.unit.refusals import refuses


def start() -> None:
    """vLLM imports the connector."""
    runpy.run_path(kvledger.connector.__file__)


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (Request, "num_output_tokens"),
        (EngineCore, "get_weight_version"),
        (KVConnectorBase_V1, "has_pending_block_frees"),
        pytest.param(KVConnectorBase_V1, "restore_kv_caches", marks=since(33)),
        pytest.param(KVConnectorBase_V1, "kv_cache_access", marks=since(34)),
        pytest.param(BlockPool, "get_lookahead_token_ids", marks=since(34)),
    ],
)
def test_a_missing_name_is_refused_with_a_release_that_works(monkeypatch, owner, name):
    monkeypatch.delattr(owner, name)
    for named in (name, f"<{text(VLLM[1])}"):
        with refuses("vllm", vllm.__version__, naming=named):
            start()


def test_a_rank_checks_the_names_of_the_loader(monkeypatch):
    check_rank_names()
    monkeypatch.delattr(DefaultModelLoader, "_prepare_weights")
    with refuses("vllm", naming="_prepare_weights"):
        check_rank_names()


def test_a_renamed_list_of_idle_callbacks_is_refused(monkeypatch):
    code = EngineCore.__init__.__code__
    renamed = tuple(name.replace("_idle_state_callbacks", "_idle_callbacks") for name in code.co_names)
    monkeypatch.setattr(EngineCore.__init__, "__code__", code.replace(co_names=renamed))
    with refuses("vllm", naming="EngineCore._idle_state_callbacks"):
        start()


NOT_IN_THE_TABLES = {
    "watch_media checks them at startup, and warns": "_get_image_id_bytes _process_multimodal",
    "PyTorch": """
        _C _buffers _construct_storage_from_data_pointer _forward_hooks _forward_pre_hooks _global_forward_hooks
        _global_forward_pre_hooks _is_amx_tile_supported _modules _non_persistent_buffers_set _parameters""",
    "Transformers, if it has that name": "_commit_hash",
    "Python": "_asdict _exit _fields _handle _make _replace _value_",
    "kvledger's own mark on a log record": "_is_claimed",
}


def private_names_of_others():
    """The names with an underscore that kvledger reads or imports, and that it defines nowhere."""
    used, own = set(), set()
    for file in Path(kvledger.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            match node:
                case ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()) | ast.Name(name, ast.Store()):
                    own.add(name)
                case ast.FunctionDef(name) | ast.ClassDef(name) | ast.AnnAssign(ast.Attribute(_, name)):
                    own.add(name)
                case ast.Attribute(_, name) | ast.Call(ast.Name("getattr" | "hasattr"), [_, ast.Constant(name), *_]):
                    used.add(name)
                case ast.ImportFrom(module, names) if module.startswith("vllm"):
                    used.update(one.name for one in names)
    return {name for name in used - own if re.match("_[a-zA-Z]", name)}


def test_each_private_name_of_vllm_is_checked_at_startup():
    tables = (interface.NEEDED, interface.REACHED, interface.IN_RANKS, NOT_IN_THE_TABLES)
    known = set(re.findall(r"\w+", " ".join(names for table in tables for names in table.values())))
    found = private_names_of_others()
    assert "_idle_state_callbacks" in found
    assert sorted(found - known) == [], "add these to a table of vllm_glue/interface.py"


def test_a_field_that_requests_no_longer_have_is_refused(monkeypatch):
    monkeypatch.setattr(Request, "__init__", lambda self: None)
    with refuses("vllm", naming="Request.block_hashes"):
        start()


@pytest.mark.parametrize("path", ["vllm.moved", "vllm.v1.request:Moved"])
def test_a_missing_module_or_class_is_refused(path):
    with refuses("vllm", naming=path):
        check_names({path: "name"})


@pytest.mark.parametrize(
    ("owner", "name", "changed"),
    [
        (BlockPool, "touch", lambda self, blocks, reason: None),
        (KVConnectorBase_V1, "on_new_request", lambda self: None),
        (KVConnectorBase_V1, "on_new_request", lambda self, request, now=0: None),
        (KVConnectorBase_V1, "on_new_request", lambda self, request, *, now: None),
    ],
)
def test_a_changed_signature_is_refused(monkeypatch, owner, name, changed):
    monkeypatch.setattr(owner, name, changed)
    with refuses("vllm", naming=name):
        start()


@pytest.mark.parametrize(
    ("owner", "name"),
    [(Executor, "add_lora"), (Scheduler, "add_request"), (EngineCore, "collective_rpc")],
)
def test_a_release_that_no_longer_makes_a_call_which_kvledger_watches_is_refused(monkeypatch, owner, name):
    def goes_another_way(self, argument):
        return argument

    monkeypatch.setattr(owner, name, goes_another_way)
    start()  # as a plugin's replacement
    goes_another_way.__module__ = owner.__module__
    with refuses("vllm", naming=f"{name} that uses"):
        start()


@pytest.mark.parametrize(
    ("owner", "method", "parameter"),
    [
        (BlockPool, "cache_full_blocks", "num_full_blocks"),
        (BlockPool, "cache_partial_block", "num_tokens"),
        (BlockPool, "move_block_hashes", "dst_block"),
        (KVCacheManager, "allocate_slots", "request"),
        (Scheduler, "update_from_output", "scheduler_output"),
        (Executor, "collective_rpc", "args"),
        (EngineCore, "reset_prefix_cache", "reset_running_requests"),
    ],
)
def test_a_renamed_parameter_of_a_wrapped_method_is_refused(monkeypatch, owner, method, parameter):
    function = getattr(owner, method)
    signature = inspect.signature(function)
    changed = [one.replace(name="renamed") if one.name == parameter else one for one in signature.parameters.values()]
    monkeypatch.setattr(function, "__signature__", signature.replace(parameters=changed), raising=False)
    with refuses("vllm", naming=f"{method} with the parameters"):
        start()


@pytest.mark.parametrize("replacement", [lambda *args, **kwargs: None, lambda self, request, *args, **kwargs: None])
def test_a_plugin_may_replace_a_wrapped_method_without_naming_its_parameters(monkeypatch, replacement):
    monkeypatch.setattr(BlockPool, "cache_full_blocks", replacement)
    start()


def test_only_write_back_needs_the_names_of_the_free_queue(monkeypatch):
    monkeypatch.delattr(FreeKVCacheBlockQueue, "iter_blocks_after")
    start()
    plan = plans.make_plan(plans.full())
    assert not writes_back(Settings(), plan, Facts())
    with refuses("write_policy", "write_back", naming="iter_blocks_after"):
        writes_back(Settings(write_policy="write_back"), plan, Facts())


def test_an_abstract_hook_that_the_connector_lacks_is_refused():
    with refuses("vllm", naming="wait_for_save"):
        check_hooks(type("Incomplete", (KVConnectorBase_V1,), {}))


@pytest.mark.parametrize("version", ["dev", "0.33.0.dev5"])
def test_a_build_from_source_needs_no_names_of_the_release_that_it_precedes(monkeypatch, version):
    monkeypatch.setattr(vllm, "__version__", version)
    monkeypatch.delattr(KVConnectorBase_V1, "restore_kv_caches", raising=False)
    start()


@since(36)
def test_a_newer_release_that_only_adds_is_imported_in_silence(monkeypatch, caplog):
    """Each process imports the connector. `test_start_lines.py` shows that an engine warns once."""
    monkeypatch.setattr(vllm, "__version__", "0.98.7")
    monkeypatch.setattr(BlockPool, "touch", lambda self, blocks, reason=None: None)
    start()
    assert caplog.messages == []
