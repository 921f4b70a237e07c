"""The orders in which the real runner and the simulated runner call a connector's hooks in a step.

The conformance suite, the tests of published models and the generated test all use that simulated runner.
"""

import copy
from unittest import mock

from tests.real.runner import judge

NOT_COMPARED = (
    *judge.PREPARATIONS,
    "poll",  # its moment depends on the timing
    # The layers call these hooks, and a simulated forward decides itself whether it does.
    "has_connector_metadata",
    "wait_for_layer_load",
    "save_kv_layer",
)


def real_orders(rank):
    """An engine's shutdown may cut its last step short."""
    whole_steps = (calls for calls in map(judge.calls, judge.steps(rank)) if judge.STEP_ENDS in calls)
    return {tuple(name for name in calls if name not in NOT_COMPARED) for calls in whole_steps}


def simulated_orders(config, rank):
    """Those of a step with a forward, and of an empty step."""
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
    from vllm.v1.core.sched.output import SchedulerOutput

    from kvledger_conformance.engine import hooks

    config = copy.deepcopy(config)
    config.parallel_config.rank = rank
    connector = mock.Mock()
    connector.get_transfer_results.return_value = KVConnectorTransferResults()
    connector.get_block_ids_with_load_errors.return_value = set()
    connector.build_connector_worker_meta.return_value = None
    runner, orders = hooks.attach(connector, config, {}), set()
    for scheduled in ({"request": 1}, {}):
        output = SchedulerOutput.make_empty()
        output.num_scheduled_tokens = scheduled
        connector.reset_mock()
        runner.step(output, object(), lambda: None, lambda: None)()
        orders.add(tuple(name for name, _, _ in connector.method_calls))
    return orders
