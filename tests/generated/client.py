"""Sends the request of one turn, and disturbs it as the turn says. It waits for statuses, so a story repeats on any host."""

from vllm import SamplingParams
from vllm.v1.request import RequestStatus

from tests.generated.pool import Pool
from tests.generated.story import STOP_TOKEN, Text, Turn
from tests.published.engine import Engine

UNUSED_TOKENS = 50
"""An answer with a stop token ends so far before its limit."""
MOMENTS = {
    "queued": lambda _: True,
    "looked up": lambda client: client.request in client.engine.scheduler.deferred_waiting,
    "loading": lambda client: client.request.status is RequestStatus.WAITING_FOR_REMOTE_KVS,
    "loaded": lambda client: client.request.request_id in client.engine.scheduler.finished_recving_kv_req_ids,
    "prefill": lambda client: client.request.status is RequestStatus.RUNNING,
    "decoding": lambda client: client.runs_with(max(1, client.turn.answer // 2)),
    "last token": lambda client: client.runs_with(client.turn.answer - 1),
}
"""When a client hangs up."""


class Client:
    def __init__(self, turn: Turn, text: Text, engine: Engine, pool: Pool, request_id: str | None = None) -> None:
        self.turn, self.text, self.engine, self.pool = turn, text, engine, pool
        self.aborted_in: str | None = None
        self.sibling_loads: list[int] = []
        """For each load of the second connector, how often the request was preempted before."""
        parameters = {"kvledger": turn.options} if turn.options else {}
        if turn.sibling:
            parameters["sibling"] = {"how": turn.sibling, "has": turn.sibling_has, "loaded": self.sibling_loads}
        sampling = SamplingParams(
            max_tokens=turn.answer + (UNUSED_TOKENS if turn.stop_token else 0),
            stop_token_ids=[STOP_TOKEN],
            extra_args={"kv_transfer_params": parameters or None},
        )
        self.request, self.answer = engine.add(text.prompt, sampling, text.reply, turn.accepts, request_id)
        self.script = engine.runner.scripts[self.request.request_id]

    @property
    def has_left(self) -> bool:
        """Whether vLLM has forgotten the request, so that its id is free again."""
        request_id = self.request.request_id
        is_in_flight = any(request_id in step.sampled for step in self.engine.in_flight)
        return request_id not in self.engine.scheduler.requests and not is_in_flight

    def runs_with(self, tokens: int) -> bool:
        return self.request.status is RequestStatus.RUNNING and self.request.num_output_tokens >= tokens

    def disturb(self) -> None:
        """Called between all steps."""
        turn, request = self.turn, self.request
        if request.is_finished():
            return
        if turn.preempted_after is not None and not request.num_preemptions:
            if self.runs_with(turn.preempted_after):
                self.pool.starved.add(request)
        elif turn.aborted and MOMENTS[turn.aborted](self):
            self.aborted_in = request.status.name
            self.engine.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
