"""The scheduler side's `Context`, for a test of one part."""

from kvledger.keys import KeySpace
from kvledger.observe.meter import Meter
from kvledger.scheduler.context import Context
from kvledger.settings.config import Settings
from kvledger.settings.storage import Storage
from kvledger.vllm_glue.engine import Engine
from tests.support.ledgers import make_ledger
from tests.support.plans import make_plan


def make_context(settings=None, **given):
    """vLLM's own cache is empty."""
    storage = Storage.at_master(settings or Settings())
    usual = {"storage": storage, "plan": make_plan(), "keys": KeySpace(namespace="n"), "ledger": make_ledger()}
    context = Context(**usual | {"engine": Engine(), "clock": float, "meter": Meter()} | given)
    context.blocks.is_cached = lambda _: False
    return context
