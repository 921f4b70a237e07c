"""Connects vLLM to `protocol/marks.py`, which decides whether a block really holds the KV that its hash promises."""

import logging
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from kvledger.protocol import Job
from kvledger.protocol.grades import HANDED_OVER, UNCONFIRMED, UNKNOWN_WEIGHTS
from kvledger.protocol.marks import Cause, Mark, Marks, Verdicts, Writer
from kvledger.runtime.faults import NAN_ADVICE, NAN_FOUND, Faults
from kvledger.scheduler.blocks import Blocks
from kvledger.vllm_glue.patches import reuse_last

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

_MEANINGS = {
    Cause.ON_NAN: "a request has NaN in its KV, or has hit blocks of such a request",
    Cause.SUSPECT: "a request has computed NaN on these blocks, in this engine or in another",
    Cause.TAKEN_BACK: "vLLM has cached blocks for a step, and has then preempted their request before that step",
    Cause.STEP_FAILED: "the output of a step has never arrived",
    Cause.UNCONFIRMED: "a request has computed on KV that nothing has confirmed, or on a token that vLLM has dropped",
    Cause.OLD_WEIGHTS: (
        "a request is not saved, because it builds on cached blocks, encoded media or another connector's KV that may be of "
        "other weights. Reset the local prefix cache and the encoder cache with each update, "
        "or give each version its own cache_salt"
    ),
}
_UNTRUSTED_HANDOVER = (
    "a request is not saved, because another engine hands its KV over, and kvledger cannot check that KV. "
    "A decode engine that should save its answers needs save_decode_cache"
)
_HANDED_OVER_MEDIA = (
    "a request is not saved, because ec_transfer_params has named a source for the encoder outputs of its media, and kvledger "
    "cannot check them. If only your own proxy sets that field, save_decode_cache trusts them"
)
_WITHOUT_WINDOW = (
    "another connector loads a whole prompt, and vLLM has no block for the first position that its last token attends to. "
    "The answer may be wrong, as it would be without kvledger, so its KV is not saved (conformance/upstream/README.md, T37)"
)


@dataclass(slots=True, eq=False, kw_only=True)
class _RequestWriter(Writer):
    """A `Writer` that also knows which admission of a vLLM request it stands for."""

    preemptions: int
    """The request's count at the admission. With a higher count, the request has lost this admission's blocks."""
    hit_tokens: int = 0
    """The tokens that it had before its first step: from the local prefix cache, and from any connector."""
    trusts_load: bool = True
    trusts_handover: bool = True
    is_reported: bool = False
    """Without a prefix cache: whether a fault has said that the admission is not saved."""


class ConfirmedBlocks:
    """Follows which blocks really hold their KV, so that no block of a failed or cancelled step is saved or hit.

    It translates vLLM's requests, schedules and hashes for `Marks`, and evicts the refused blocks from the local prefix
    cache. vLLM's block pool calls `allocated`, `hashed` and `moved`. A caller that needs no translation uses `marks`
    directly.
    """

    has_work = False  # `begin_step` and `end_step` run in quiet steps, too

    def __init__(self, blocks: Blocks, faults: Faults) -> None:
        self._blocks = blocks
        self._faults = faults
        self.marks = Marks(blocks.with_hash, self._refused)
        self._writers: WeakKeyDictionary[Request, _RequestWriter] = WeakKeyDictionary()
        self._loading: dict[Request, _RequestWriter] = {}
        """Admissions that have blocks but no step."""
        self._in_flight: deque[dict[str, int]] = deque()
        """Each schedule's `num_scheduled_tokens`. That very object survives if a plugin's scheduler copies the schedule."""

        # While vLLM plans a step.
        self._admitted: dict[Request, set[int]] = {}
        self._planned: dict[Request, dict[Mark, int]] = {}
        """The promises for each request, with the number of tokens that the request must reach in the step."""
        self._copies: dict[Mark, int] = {}
        """Promises that need a copy into this block."""

    # -- vLLM's block pool -------------------------------------------------

    def allocated(self, block_ids: Sequence[int]) -> None:
        self._blocks.allocated(block_ids)
        self.marks.allocated(block_ids)

    def hashed(self, request: "Request", block_ids: Sequence[int], end: int) -> None:
        """These blocks hold the request's KV up to the token `end`, or the next step will write that KV."""
        if end <= request.num_computed_tokens and (writer := self._writer(request)):
            self.marks.promise_written(block_ids, writer)
        else:
            self._planned.setdefault(request, {})[self.marks.promise(block_ids)] = end

    def moved(self, source: int, target: int) -> None:
        """vLLM moves the hash of a recurrent state to another block. The next step shall copy the state there."""
        mark = self.marks.promise([target], base=self.marks.as_hit({source}))
        self._copies[mark] = target

    def _refused(self, cause: Cause, block_ids: set[int]) -> None:
        if cause is Cause.OLD_WEIGHTS:
            self._faults.record(cause.value, _MEANINGS[cause], level=logging.INFO)
            return
        self._blocks.evict(block_ids)
        if cause in (Cause.ON_NAN, Cause.SUSPECT):
            # Some kernels multiply a block's unused slots by 0. The block's next owner would get NaN, and pass it on in turn.
            reuse_last(self._blocks.pool, block_ids)
        meaning = f"{_MEANINGS[cause]}; these blocks are not saved, and are evicted from the local prefix cache"
        self._faults.record(cause.value, meaning, count=len(block_ids))

    # -- requests ----------------------------------------------------------

    def _writer(self, request: "Request") -> Writer | None:
        writer = self._writers.get(request)
        return writer if writer is not None and writer.preemptions == request.num_preemptions else None

    def admitted(self, request: "Request") -> None:
        """vLLM has given blocks to a waiting request. It does so again after a load, and for more streaming input."""
        if request.num_computed_tokens and self._writer(request) is not None:
            return
        block_ids = self._blocks.of_request(request.request_id)
        hit = self.marks.as_hit(block_ids).difference(self._planned.get(request, ()))
        adapter_path = request.lora_request and request.lora_request.lora_path
        grade = self.marks.weights.newest
        writer = _RequestWriter(hit, grade, adapter_path, request.request_id, preemptions=request.num_preemptions)
        self.marks.admit(writer)
        self._end_writer(request)
        self._writers[request] = writer
        self._loading.pop(request, None)
        self._admitted[request] = block_ids

    def dropped_token(self, request: "Request") -> None:
        """A streaming-input session goes on without its last sampled token, on KV that may not fit the tokens that remain."""
        writer = self._writers[request]
        if writer.first_step is not None:
            self.marks.lower(writer, UNCONFIRMED)

    def reads_old_media(self, request: "Request") -> None:
        self.marks.lower(self._writers[request], UNKNOWN_WEIGHTS)

    def reads_handed_over_media(self, request: "Request") -> None:
        if (writer := self._writers[request]).grade > HANDED_OVER:
            self.marks.lower(writer, HANDED_OVER)
            self._faults.record("handover not saved", _HANDED_OVER_MEDIA, level=logging.INFO)

    def distrust_load(self, request: "Request") -> None:
        """Save nothing of this new admission if another connector loads its KV, because that KV may be of other weights."""
        self._writers[request].trusts_load = False

    def distrust_handover(self, request: "Request") -> None:
        """Like `distrust_load`, because the request names the engine that this KV would come from (`handovers.py`)."""
        self._writers[request].trusts_handover = False

    def loads_ended(self, finished: Collection[str], failed: Collection[str], bad_blocks: Collection[int]) -> None:
        """The loads of the `finished` request ids are over on all ranks. A failure may be told earlier."""
        self.marks.did_not_arrive(bad_blocks)
        for request, writer in self._loading.items():
            if request.request_id in failed:
                self.marks.lower(writer, UNCONFIRMED)
            elif request.request_id in finished:
                writer.has_loaded = True

    def is_loading(self, request: "Request") -> bool:
        """Whether the request has got blocks but no step. It then waits for the load of some connector."""
        return request in self._loading or request in self._admitted

    def _end_writer(self, request: "Request") -> None:
        if (writer := self._writers.get(request)) is not None:
            self.marks.end(writer)

    def finished(self, request: "Request") -> None:
        self._end_writer(request)
        self._loading.pop(request, None)
        self._admitted.pop(request, None)

    # -- saves -------------------------------------------------------------

    def may_save(self, request: "Request") -> bool:
        """False if it is already known that the request's saves would be refused."""
        writer = self._writers[request]
        if not (self._blocks.has_prefix_cache or writer.is_reported) and (fault := writer.fault):
            writer.is_reported = True  # no refused block will report this
            self._faults.record(fault.value, f"{_MEANINGS[fault]}; its further blocks are not saved")
        return self.marks.may_save(writer)

    def writer_of(self, request: "Request") -> Writer:
        """The request's newest admission."""
        return self._writers[request]

    def hit_tokens(self, request: "Request") -> int:
        return self._writers[request].hit_tokens

    def of_others(self, job: Job, request: "Request") -> Sequence[int]:
        """The positions of the job's blocks that the request has found in the local prefix cache."""
        writer = self._writers[request]
        return self.marks.of_others(job.block_ids, writer) if writer.base or writer.sources else ()

    def distrust(self, block_ids: set[int]) -> None:
        """Neither save nor hit these blocks again (`Marks.distrust`). That may evict pinned blocks."""
        self._blocks.stop_watching_all()
        self.marks.distrust(block_ids)

    def emitted(self, job: Job, request: "Request") -> None:
        """The job saves blocks of the request's newest admission."""
        self.marks.emitted(job, self._writers[request])

    def computed_nan(self, request_ids: Collection[str]) -> list[int]:
        """Refuse all KV that may build on these requests (`Marks.computed_nan`). Returns the open saves of such KV."""
        if count := self.marks.computed_nan(request_ids, self._writers.values()):
            self._blocks.stop_watching_all()  # pinned blocks may have lost their hashes
            meaning = f"the model's output holds NaN, so {NAN_ADVICE}"
            self._faults.record(NAN_FOUND, meaning, count=count, level=logging.ERROR)
        return self.marks.saves_on_nan()

    def found_nan(self, job_id: int, position: int) -> list[int]:
        """Refuse all KV that may build on this block of a save (`Marks.found_nan`). That may evict pinned blocks."""
        self._blocks.stop_watching_all()
        return self.marks.found_nan(job_id, position, self._writers.values())

    # -- steps -------------------------------------------------------------

    @property
    def awaits_output(self) -> bool:
        """Whether the output of the newest schedule has yet to arrive."""
        return bool(self._in_flight)

    def begin_step(self, output: "SchedulerOutput", saves: Iterable[Job]) -> Verdicts:
        """This schedule goes to the ranks, with these save jobs. Returns the verdicts on the jobs of earlier steps."""
        scheduled = output.num_scheduled_tokens
        if self._loading:
            self._start_loaded(scheduled)
        if self._admitted:
            self._start_admitted(output)
        if self._copies:
            self._check_copies(output)
        if self._planned:
            self._check_plans(scheduled)
        self._in_flight.append(scheduled)
        return self.marks.begin_step(saves, has_forward=bool(scheduled))

    def _start_loaded(self, scheduled: dict[str, int]) -> None:
        for request in [request for request in self._loading if request.request_id in scheduled]:
            writer = self._loading.pop(request)
            # With a prefix cache, `hashed` has told of the loaded blocks.
            self.marks.check_loaded(writer, () if self._blocks.has_prefix_cache else self._blocks.computed(request))
            self._start(request, writer)

    def _start(self, request: "Request", writer: _RequestWriter) -> None:
        writer.hit_tokens = request.num_computed_tokens
        self.marks.start(writer)

    def _start_admitted(self, output: "SchedulerOutput") -> None:
        copies = output.kv_cache_block_copies or ()
        for request, block_ids in self._admitted.items():
            writer = self._writers[request]
            # A hit that ends within a block goes on in a copy, so the request's table lacks the block that it has hit.
            if sources := {copy.src_block_id for copy in copies if copy.dst_block_id in block_ids}:
                writer.base |= self.marks.as_hit(sources)
            if request.request_id in output.num_scheduled_tokens:
                self._start(request, writer)
            else:
                self._loading[request] = writer
                self._grade_load(request, writer)
        self._admitted.clear()

    def _grade_load(self, request: "Request", writer: _RequestWriter) -> None:
        if not writer.trusts_load:
            self.marks.lower(writer, UNKNOWN_WEIGHTS)
        if request.num_computed_tokens == request.num_tokens and self._blocks.lacks_last_window(request):
            self.marks.lower(writer, HANDED_OVER)
            self._faults.record("handover without its window", _WITHOUT_WINDOW)
        elif not writer.trusts_handover:
            self.marks.lower(writer, HANDED_OVER)
            self._faults.record("handover not saved", _UNTRUSTED_HANDOVER, level=logging.INFO)

    def _check_copies(self, output: "SchedulerOutput") -> None:
        """Take back each promise whose copy this step may not make. A step without a forward may skip its copies."""
        targets = {copy.dst_block_id for copy in output.kv_cache_block_copies or ()}
        for mark, target in self._copies.items():
            if not output.num_scheduled_tokens or target not in targets:
                self.marks.take_back(mark)
        self._copies.clear()

    def _check_plans(self, scheduled: dict[str, int]) -> None:
        """Take back each promise whose blocks this step will not fill.

        vLLM may have preempted a request, or shortened its step, after it hashed the request's blocks (contract G34).
        """
        for request, ends in self._planned.items():
            writer = self._writer(request)
            reached = request.num_computed_tokens + scheduled.get(request.request_id, 0)
            for mark, end in ends.items():
                if writer is None or reached < end:
                    self.marks.take_back(mark)
                else:
                    mark.writer = writer
        self._planned.clear()

    def end_step(self, output: "SchedulerOutput | None") -> None:
        """The output of this schedule has arrived. None stands for the oldest schedule in flight.

        Outputs arrive in order, so all earlier steps have failed. vLLM's recovery passes an unknown schedule.
        """
        while self._in_flight:
            scheduled = self._in_flight.popleft()
            if output is None or scheduled is output.num_scheduled_tokens:
                for job_id in self.marks.end_step():
                    self._blocks.stop_watching(job_id)
                return
            self._blocks.stop_watching_all()
            self.marks.fail_step()
