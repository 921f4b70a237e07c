"""Ways to give kvledger an EngineCore, where a test makes its scheduler without one."""

import weakref
from dataclasses import replace
from unittest import mock

from vllm.v1.executor.abstract import Executor

from kvledger_conformance.engine import compat
from kvledger_conformance.engine.core import AsyncCore, Workers


class EarlyCore(AsyncCore):
    """Is on the stack while the scheduler is made, as at a real start."""

    def __init__(self, executor):
        self.model_executor = executor

    def start(self, make_scheduler):
        scheduler = make_scheduler()
        super().__init__(scheduler.vllm_config, scheduler, self.model_executor)


def give_core(side, core, **facts):
    """For a core that needs the finished engine. kvledger follows its weights and calls, and makes no steps of its own."""
    # `./dev compare --against` imports this module with earlier releases.
    from kvledger.identity.ranks import Ranks
    from kvledger.vllm_glue import patches

    engine = side._engine
    engine.facts = replace(engine.facts, **facts)
    engine.has_core, engine.has_own_process = True, hasattr(core, "run_busy_loop")
    engine._core = engine._core_with_version = weakref.ref(core)
    side._weights.start(Ranks(engine), engine.facts.adapters)
    patches.listen(core.model_executor, patches.on_rank_call, engine._events)


def start_under_core(make_engine, **facts):
    """A `LiveEngine` whose connector finds vLLM's EngineCore by itself, and so installs all its patches."""
    make_scheduler = compat.make_scheduler
    executor = _Executor(lambda output: engine.launch(output))  # noqa: PLW0108 - there is no engine yet
    core = EarlyCore(executor)

    def make_under_core(*arguments):
        core.start(lambda: make_scheduler(*arguments))
        return core.scheduler

    with mock.patch.object(compat, "make_scheduler", make_under_core):
        engine = make_engine(depth=2, **facts)
    engine.core = core
    return engine


class _Executor(Workers):
    """No rank answers a call, and the call named "fails" raises."""

    add_lora, remove_lora = Executor.add_lora, Executor.remove_lora

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None):
        if method == "fails":
            raise RuntimeError(method)
        return []
