"""The scheduler side's `Weights`, without the rest of that side."""

from kvledger.scheduler.weights import Weights
from kvledger.settings.config import Settings
from kvledger.vllm_glue.engine import Engine
from tests.support.contexts import make_context


def make_weights(engine=None, *, faults=None, grades=None, **settings):
    context = make_context(settings=Settings(**settings), engine=engine or Engine())
    context.faults = faults or context.faults
    context.confirmed.marks.weights = grades or context.confirmed.marks.weights
    return Weights(context, drop_lookups=lambda: None)
