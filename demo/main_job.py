"""The order of events: reference engine, store, cold engine, warm engine, audit."""

import dataclasses
import os
import signal
from typing import Any

from demo import report
from harness.driver import Driver
from harness.plan import SEGMENT_BYTES
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.master_http import list_keys


def run(driver: Driver) -> dict[str, Any]:
    """The figures of the driver's plan."""
    runs, plan, folder = {"reference": driver.reference()}, driver.plan, driver.folder / "store"
    # Delays and faults are put into the calls over TCP, and a local store would come back after its master's death.
    if not (plan.connector or plan.store_delay_ms or plan.kill_master or plan.extra):
        plan = dataclasses.replace(plan, local_store=str(folder))
    with running_local_store(folder, SEGMENT_BYTES) as store:
        address = store.master_address
        driver.tell("store", f"a Mooncake store of {SEGMENT_BYTES >> 30} GiB runs on {address}")
        kill = (lambda: os.kill(store.info.master_pid, signal.SIGKILL)) if plan.kill_master else None
        runs["cold"] = dataclasses.replace(driver, plan=plan).engine("cold", on_share=kill, store_address=address)
        if plan.kill_master:
            return report.summarize(plan, runs, None)
        if not plan.cold_only:
            ranks = plan.warm_tensor_parallel or plan.tensor_parallel
            warm = dataclasses.replace(driver, plan=dataclasses.replace(plan, tensor_parallel=ranks))
            runs["warm"] = warm.engine("warm", store_address=address)
        dump = driver.complete(runs)
        findings = dataclasses.replace(driver, plan=plan).audit(address, list_keys(store.metrics_port), dump)
    return report.summarize(plan, runs, findings)
