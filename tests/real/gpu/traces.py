"""Traces of the model's machine on a `DeviceEngine`.

A trace says when requests come and go, when vLLM steps, and when each rank's threads go on. vLLM's scheduler chooses the
work and the blocks. This fits slices without faults, with one step in flight and one block in each job.
"""

import contextlib
import dataclasses
import itertools
import random
import time

from conformance.refinement import machine, tour
from conformance.refinement.core import changed, changed_job, changed_object, moved
from conformance.refinement.world import Divergence
from conformance.tla.graph import export
from kvledger_conformance.engine.oracle import prompt_tokens
from tests.real.gpu.engine import device_engine
from tests.real.gpu.gates import COPY, FINISH, MOVE

BLOCK_SIZE = 4
_numbers = itertools.count()


class EngineAdapter:
    """Performs the model's actions. `stack` closes the engine."""

    def __init__(self, stack, store, start, bounds):
        self._store, self._prefix = store, f"trace{next(_numbers)}"
        self._settings = {
            "ranks": len(start["rankJob"]),
            "num_blocks": len(start["refCount"]) + 1,
            "max_num_batched_tokens": BLOCK_SIZE,
            "max_num_seqs": len(start["status"]),
            "max_pinned_blocks": bounds.max_pinned,
        }
        self.engine = stack.enter_context(device_engine(store, self._prefix, **self._settings))
        self.engine.hold_transfers()
        self._scheduler = self.engine.scheduler

    def do(self, action, before, after):
        match action:
            case "Arrive":
                name = _request(before, after)
                self.engine.add(name, prompt_tokens(after["prompt"][int(name) - 1], 0, BLOCK_SIZE))
            case "Finish":
                self.engine.abort(_request(before, after))
            case "Preempt":
                self._preempt(_request(before, after))
            case "AdmitCompute" | "AdmitLoad":
                self._put_first(str(after["pipeline"][0]["request"]))
                self._schedule()
            case "Compute" | "EmptyStep":
                self._schedule()
            case "UpdateFromOutput":
                self._update()
            case "ForeignPut":
                _, (letter, _) = changed_object(before, after)
                with device_engine(self._store, self._prefix, **self._settings) as other:
                    other.serve("other", prompt_tokens(letter, 0, BLOCK_SIZE), max_tokens=1)
            case _:
                self._do_on_rank(action, before, after)

    def _do_on_rank(self, action, before, after):
        match action:
            case "RankAccept" | "RankStart":
                pass  # the hooks have run with the step's launch, and the thread waits at its first gate
            case "RankForward":
                pass  # only kvledger's fences and the next forward may wait for the device
            case "RankCopied" | "RankFinish":
                rank, job_id = changed_job(before, after)
                self.engine.gates[rank].let_pass(COPY if action == "RankCopied" else FINISH, job_id)
            case "DmaMove":
                rank, job_id, _ = moved(before, after)
                self.engine.gates[rank].let_pass(MOVE, job_id)
            case "TakeReports":
                self._take_reports(self.engine.ranks[changed(before["polled"], after["polled"])])
            case _:
                raise Divergence(f"the adapter does not know the action {action}")

    def _preempt(self, name):
        request = self.engine.requests[name]
        self._scheduler.running.remove(request)
        self._scheduler._preempt_request(request, time.monotonic())

    def _put_first(self, name):
        """The model may admit any waiting request."""
        request, waiting = self.engine.requests[name], self._scheduler.waiting
        if request in waiting:
            waiting.remove_request(request)
            waiting.prepend_request(request)

    def _schedule(self):
        output = self._scheduler.schedule()
        for request in self.engine.accepted:
            # The target's former owner may still write there. With one step in flight, no forward of the trace does so.
            self.engine.overwrite(self.engine.tables()[request.request_id][-1:])
        self.engine._launch(output, fail_forward=False)

    def _take_reports(self, rank):
        """Add to the step's output what has happened since the step's hooks."""
        (flight,) = self.engine.flights
        if rank.index in flight.untaken:
            self.engine._take_results(rank, flight)
        output = flight.transfers[rank.index]
        loaded = rank.connector.get_transfer_results(set()).finished_recving
        output.finished_recving = {*(output.finished_recving or ()), *(loaded or ())}
        if news := rank.connector.build_connector_worker_meta():
            earlier = output.kv_connector_worker_meta
            output.kv_connector_worker_meta = earlier.aggregate(news) if earlier else news

    def _update(self):
        (flight,) = self.engine.flights
        result = self.engine._land(flight)
        result.sampled_token_ids = [[] for _ in result.req_ids]  # the model's requests have no answers
        self._scheduler.update_from_output(flight.output, result)

    def differences(self, state):
        """vLLM may choose other blocks than the model, so the blocks' numbers are not compared."""
        ledger = self.engine.connector.scheduler_side.view().ledger
        tables = self.engine.tables()
        pairs = {
            "references": (sorted(block.ref_cnt for block in self.engine.pool.blocks[1:]), sorted(state["refCount"])),
            "blocks of each request": (
                [len(tables.get(str(number), ())) for number, _ in enumerate(state["blockTable"], 1)],
                [sum(map(bool, table)) for table in state["blockTable"]],
            ),
            "pins and reports of the open jobs": (
                {j: (len(job.held), {rank + 1 for rank in job.rep}) for j, job in ledger.led.items()},
                {
                    j: (len(job["held"]), job["reported"])
                    for j, job in enumerate(state["ledger"], 1)
                    if job["state"] == "live"
                },
            ),
            "objects in Mooncake": (
                len(self.engine.stored_keys()),
                sum(content != "none" for shard in state["store"] for content, _ in shard.values()),
            ),
        }
        return [f"{name}: {found}, model {wanted}" for name, (found, wanted) in pairs.items() if found != wanted]

    def check_bytes(self):
        """End the trace's requests and jobs, and read the store. Each forward checks the blocks that it reads."""
        if self.engine.flights:
            self._update()
        self.engine.release_transfers()
        self.engine.run(self._end_computed_requests)
        self.engine.assert_stored_bytes()
        self.engine.assert_idle()

    def _end_computed_requests(self):
        """Returns whether the engine is idle."""
        for request in list(self._scheduler.running):
            if request.num_computed_tokens >= request.num_prompt_tokens:
                self.engine.abort(request.request_id)
        return not self.engine.busy


def _request(before, after):
    return str(changed(before["status"], after["status"]) + 1)


def _vllm_can_take(action, before, after, bounds):
    """The model allows more than vLLM's scheduler does."""
    if action == "ForeignPut":  # a lookup may begin at the arrival
        return set(before["status"]) == {"none"}
    if action == "Preempt":  # behind its load, a request still waits until it computes
        request = changed(before["status"], after["status"])
        return before["fullBlocks"][request] == len(before["prompt"][request])
    if action not in ("AdmitCompute", "Compute"):
        return True
    if before["nextJob"] > bounds.max_job:  # only the model runs out of jobs
        return False
    request = after["pipeline"][0]["request"] - 1
    prompt, position = after["prompt"][request], after["fullBlocks"][request]
    is_stored = all(shard[prompt[position - 1], 0][0] != "none" for shard in before["store"])
    declines_a_hit = action == "AdmitCompute" and position < len(prompt) and is_stored
    return not declines_a_hit


class Slice:
    """The part of a slice's graph that an engine can follow. A path has the numbers of a trace's edges."""

    def __init__(self, name):
        self._bounds, whole = tour.bounds(name), export(name)
        edges = [
            (source, action, target)
            for source, action, target in whole.edges
            if _vllm_can_take(action, whole.state(source), whole.state(target), self._bounds)
        ]
        self._graph = machine.for_real_ranks(dataclasses.replace(whole, edges=edges))
        self._shortest = machine.machine_for(self._graph).paths
        self.actions = sorted({action for _, action, _ in self._graph.edges})

    def paths_to(self, action, condition=lambda _state: True):
        """The shortest path to each edge of the action whose source meets the condition; the nearest edge first."""
        return [
            [*self._shortest[source], number]
            for number, (source, taken, _) in enumerate(self._graph.edges)
            if taken == action and condition(self._graph.state(source))
        ]

    def draw(self, action, seed):
        """As the machine does: go to any edge of the action, and walk on by chance.

        Hypothesis itself discards many of the runs that it begins, and each run here would start an engine.
        """
        chance = random.Random(f"{action} {seed}")
        path = chance.choice(self.paths_to(action))
        for _ in range(machine.FURTHER):
            _, _, state = self._graph.edges[path[-1]]
            if self._graph.out[state]:
                path.append(chance.choice(self._graph.out[state]))
        return path

    def replay(self, store, path, differences=EngineAdapter.differences):
        """Lead a new engine along the path, and then check the bytes."""
        graph = self._graph
        start, edges = graph.state(graph.initial[0]), [graph.edges[number] for number in path]
        with contextlib.ExitStack() as stack:
            adapter = EngineAdapter(stack, store, start, self._bounds)
            trace = machine.Trace(adapter, start, differences)
            try:
                if wrong := trace.follow((action, graph.state(target)) for _, action, target in edges):
                    raise Divergence(wrong)
                adapter.check_bytes()
            except Exception as error:
                error.add_note(trace.told())
                raise
