"""Other traffic: real requests of the suite's own, which take free blocks and fill a store."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from vllm.v1.request import RequestStatus

from kvledger_conformance.engine.engine import Engine

TRAFFIC = "other traffic"
"""How the ids of these requests begin."""
TRAFFIC_STEPS = 6
"""A request that takes longer is aborted."""


@dataclass(frozen=True)
class Traffic:
    engine: Engine
    step: Callable[[], None]

    def take_free_blocks(self) -> None:
        """Use every free block once. A connector may end a copy when it sees that the copy's block is reused."""
        engine, shape = self.engine, self.engine.shape
        free = {b: engine.incarnation.get(b) for b in engine.free_blocks()}
        most = max(1, min(shape.max_model_len - 1, shape.max_num_batched_tokens) // shape.block_size)
        for _ in free:
            left = [b for b in engine.free_blocks() & free.keys() if engine.incarnation.get(b) == free[b]]
            if not left or not self._pass_through(shape.block_size * min(most, len(left))):
                return

    def crowd(self, count: int) -> None:
        """Requests with new prompts, each as long as fits into half of the free blocks."""
        shape = self.engine.shape
        for _ in range(count):
            blocks = min((shape.max_model_len - 2) // shape.block_size, len(self.engine.free_blocks()) // 2)
            if not blocks or not self._pass_through(blocks * shape.block_size + 1):
                return

    @contextmanager
    def first(self) -> Iterator[None]:
        """Inside the block, preempted requests stand back, as if the traffic had a higher priority."""
        queue = self.engine.scheduler.waiting
        aside = [request for request in queue if request.status is RequestStatus.PREEMPTED]
        queue.remove_requests(aside)
        yield
        for request in reversed(aside):
            queue.prepend_request(request)

    def _pass_through(self, tokens: int) -> bool:
        """One request; whether it has ended in time."""
        number = len(self.engine.requests)
        request = self.engine.add(f"{TRAFFIC} {number}", [1000 + number] * tokens, 1)
        for _ in range(TRAFFIC_STEPS):
            if not request.is_finished():
                self.step()
        if request.is_finished():
            return True
        self.engine.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
        return False
