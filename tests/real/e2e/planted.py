"""kvledger with a fault that no real part can be asked to make, such as a bug. `TEST_PLANTED_FAULT` names the function."""

import os
import time
from dataclasses import make_dataclass
from functools import partial
from unittest import mock

from harness.faults import Fault, FaultyStore, Gate
from harness.faulty_connector import WrappedParts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.mooncake.codes import Code
from kvledger.mooncake.native import MooncakeClient
from kvledger.observe.savings import TokenTime
from kvledger.scheduler.side import SchedulerSide
from kvledger.tiers.disk.tier import DiskTier

STORE_FAULTS = []


def connect(settings, **arguments):
    return FaultyStore(MooncakeClient.connect(settings, **arguments), faults=STORE_FAULTS)


class PlantedConnector(MooncakeLedgerConnector):
    parts = WrappedParts(connect_store=connect)
    is_planted = False

    def __init__(self, vllm_config, *arguments, **more):
        if not PlantedConnector.is_planted:
            PlantedConnector.is_planted = True
            globals()[os.environ["TEST_PLANTED_FAULT"]](vllm_config)
        super().__init__(vllm_config, *arguments, **more)


def _in_store(fault, _config):
    """This needs a store over TCP, because transfers through shared memory pass by the client."""
    STORE_FAULTS.append(fault)


threads_die = partial(_in_store, Fault(operation="put", error=SystemExit()))
puts_fail = partial(_in_store, Fault(operation="put", code=int(Code.TENANT_NOT_REGISTERED)))
puts_hang = partial(_in_store, Fault(operation="put", gate=Gate()))
objects_vanish = partial(_in_store, Fault(operation="get", code=int(Code.OBJECT_NOT_FOUND)))


def weights_on_s3(config):
    """vLLM sets this field for a model at such an address. The weights have been loaded already, so nothing is fetched."""
    config.model_config.model_weights = "s3://bucket/model"


def new_option_of_vllm(config):
    """The real option, `--enable-return-routed-experts`, needs a GPU. So an unused section of the configuration gets another."""
    config.weight_transfer_config = make_dataclass("Section", ["backend", "return_scores"])("nccl", True)


def slow_disk(_config):
    has_each = DiskTier.has_each

    def late(folder, keys):
        time.sleep(3)
        return has_each(folder, keys)

    DiskTier.has_each = late


def bug(_config):
    TokenTime.begin = mock.Mock(side_effect=KeyError("planted"))


def pinned_blocks_are_reused(_config):
    build_step = SchedulerSide.build_step

    def build_and_evict(side, output):
        plan = build_step(side, output)
        side.blocks.pool.evict_blocks(set(side.view().ledger.pins))  # as when vLLM gives a block to another request
        return plan

    SchedulerSide.build_step = build_and_evict


def outputs_are_lost(_config):
    """kvledger never hears of the output of a prefill, as after a step that has raised."""
    step_ended = SchedulerSide.step_ended
    SchedulerSide.step_ended = lambda side, output: None if output.scheduled_new_reqs else step_ended(side, output)
