"""The mark that decides every save: a block is *confirmed*.

vLLM hashes a block when it schedules the block's step. It may then take that step back, and the step may fail. So a hash is
only a promise. A block is confirmed when the output of its step has arrived, or its load has succeeded, and only if all blocks
that it was computed on are confirmed. The block loses the mark when vLLM allocates it again.

The ranks hold each store job until the output of the job's step has arrived. The job then starts if all its blocks are
confirmed. A refused block also leaves vLLM's cache, so that no further request computes on it.

A mark also says with which weights its blocks were computed. After new weights, the old blocks and all blocks on top of them are
not saved. They stay in vLLM's cache, because a trainer may want that (`old` in the model `Epochs`).

A rank may find NaN in a confirmed block. All blocks of that admission then lose their marks, and so do the blocks on top of them.

Without a prefix cache, no block gets a hash or a mark. Each block then has one owner, so the `Writer` of a save decides alone.

The work here follows the blocks that get a hash, so a request that decodes within a block costs nothing.
"""

import itertools
import logging
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from kvledger.faults import Faults
from kvledger.protocol import NO_BLOCK, Job
from kvledger.scheduler.blocks import Blocks

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

TAKEN_BACK = "step taken back"
STEP_FAILED = "step failed"
UNCONFIRMED = "unconfirmed blocks"
ON_NAN = "computed on NaN"
_CAUSES = {
    ON_NAN: "a request has NaN in its KV, or has hit blocks of such a request",
    TAKEN_BACK: "vLLM has cached blocks for a step, and has then preempted their request before that step",
    STEP_FAILED: "the output of a step has never arrived",
    UNCONFIRMED: "a request has computed on KV that nothing has confirmed, or on a token that vLLM has dropped",
}
OLD_WEIGHTS = "old weights"
_ON_OLD_WEIGHTS = (
    "a request is not saved, because it builds on cached blocks, encoded media or another connector's KV that may be of "
    "other weights. Reset the local prefix cache and the encoder cache with each update, or give each version its own cache_salt"
)
_UNKNOWN_WEIGHTS = -1


@dataclass(slots=True, eq=False)
class Mark:
    """Blocks that got their hashes together. A store job has a mark, too, which has no blocks of its own."""

    block_ids: Collection[int]
    writer: "Writer | None" = None
    rests_on: "Collection[Mark]" = ()
    is_confirmed: bool = False
    is_refused: bool = False
    planned_for: "Request | None" = None
    """While vLLM plans the step that shall write the blocks: their request, which must reach `end` tokens in that step."""
    end: int = 0
    names: dict[int, bytes] | None = None
    """See `note_names`."""
    weights: int = 0
    """The number of the oldest weights that went into the blocks. This is final when the mark is confirmed."""
    author: "Writer | None" = None
    """Of a confirmed mark: the admission that has computed or loaded its bytes."""


@dataclass(slots=True, eq=False)
class Writer:
    """What an admission computes on. This outlives the admission, because vLLM hashes blocks after resets and ends, too."""

    preemptions: int
    rests_on: set[Mark]
    """The marks of its hit in vLLM's cache, until they are checked."""
    first_step: int | None = None
    has_loaded: bool = False
    is_sound: bool = True
    weights: int = 0
    """The number of the oldest weights that went into its KV."""
    adapter_path: str | None = None
    trusts_load: bool = True
    number: int = field(default_factory=itertools.count().__next__)
    """A later admission has a higher number."""
    sources: Collection[int] = ()
    """The admissions whose blocks it has hit, once `rests_on` is checked. Their numbers keep no earlier writer alive."""
    on_nan: bool = False
    is_reported: bool = False
    """Without a prefix cache: whether a fault has said that the admission is not saved."""


@dataclass(slots=True)
class Verdicts:
    """The ids of store jobs that the ranks hold."""

    confirmed: list[int] = field(default_factory=list)
    refused: list[int] = field(default_factory=list)


_NO_VERDICTS = Verdicts()
"""Most steps share this object, so nothing may add to it."""


class _Step(NamedTuple):
    number: int
    scheduled: dict[str, int]
    """This very object identifies the schedule, even if a plugin's scheduler copies the schedule into its own class."""
    marks: list[Mark]
    """A mark comes after the marks that it rests on."""
    saves: dict[int, Mark]
    told: Verdicts


class ConfirmedBlocks:
    """The marks of one engine's blocks. vLLM's block pool calls `allocated`, `hashed` and `moved`."""

    def __init__(self, blocks: Blocks, faults: Faults) -> None:
        self._blocks = blocks
        self._faults = faults
        self._marks: dict[int, Mark] = {}
        self._writers: WeakKeyDictionary[Request, Writer] = WeakKeyDictionary()
        self._loading: dict[Request, Writer] = {}
        """Admissions that have blocks but no step."""
        self._bad_targets: set[int] = set()
        self._savers: dict[int, Writer] = {}
        """By store job, until the ranks hear of the job."""
        self._open_saves: dict[int, tuple[Job, Writer]] = {}
        """By store job, until all ranks have reported the job."""
        self._in_flight: deque[_Step] = deque()
        self._last_step = 0
        self._last_failed_step = 0
        self._weights = 0
        """The number of today's weights. It grows with each change of the model or of an adapter."""
        self._changed_at: dict[str | None, int] = {}
        """The number that came with the last change: by an adapter's path, and under None for the model."""

        # For the next step.
        self._new_marks: list[Mark] = []
        self._copies: list[Mark] = []
        self._admitted: dict[Request, set[int]] = {}
        self._verdicts = Verdicts()

    # -- what vLLM promises ------------------------------------------------

    def allocated(self, block_ids: Sequence[int]) -> None:
        """`Promise` begins: these blocks will get other content."""
        self._blocks.allocated(block_ids)
        for block_id in block_ids:
            self._marks.pop(block_id, None)
        if self._bad_targets:
            self._bad_targets.difference_update(block_ids)

    def hashed(self, request: "Request", block_ids: Sequence[int], end: int) -> None:
        """`Promise`: these blocks hold the request's KV up to the token `end`, or the next step will write that KV."""
        mark = self._mark(block_ids)
        writer = self._writer(request) if end <= request.num_computed_tokens else None
        if writer is None:
            mark.planned_for = request
            mark.end = end
            return
        mark.writer = writer
        if writer.first_step is None and not (writer.has_loaded and self._bad_targets.isdisjoint(block_ids)):
            writer.is_sound = False

    def moved(self, source: int, target: int) -> None:
        """vLLM moves the hash of a recurrent state to another block. The next step shall copy the state there."""
        rests_on = self._marks_of({source})
        mark = self._mark([target])
        mark.rests_on = rests_on
        self._copies.append(mark)

    def _mark(self, block_ids: Collection[int]) -> Mark:
        mark = Mark(block_ids, weights=self._weights)
        for block_id in block_ids:
            self._marks[block_id] = mark
        self._marks.pop(NO_BLOCK, None)
        self._new_marks.append(mark)
        return mark

    def _marks_of(self, block_ids: set[int]) -> set[Mark]:
        """An unseen hash proves nothing (`KeepHash`). A block without a hash has one owner, whose `Writer` decides."""
        if unseen := self._blocks.with_hash(block_ids.difference(self._marks)):
            self._mark(unseen).rests_on = [Mark((), is_refused=True)]
        return set(filter(None, set(map(self._marks.get, block_ids))))

    def _writer(self, request: "Request") -> Writer | None:
        writer = self._writers.get(request)
        return writer if writer is not None and writer.preemptions == request.num_preemptions else None

    # -- requests ----------------------------------------------------------

    def admitted(self, request: "Request") -> None:
        """vLLM has given blocks to a waiting request. It does so again after a load, and for more streaming input."""
        if request.num_computed_tokens and self._writer(request) is not None:
            return
        block_ids = self._blocks.of_request(request.request_id)
        hit = {mark for mark in self._marks_of(block_ids) if mark.planned_for is not request}
        adapter_path = request.lora_request and request.lora_request.lora_path
        writer = Writer(request.num_preemptions, hit, weights=self._weights, adapter_path=adapter_path)
        self._writers[request] = writer
        self._inherit_weights(writer)
        self._loading.pop(request, None)
        self._admitted[request] = block_ids

    def dropped_token(self, request: "Request") -> None:
        """A streaming-input session goes on without its last sampled token, on KV that may not fit the tokens that remain."""
        writer = self._writers[request]
        if writer.first_step is not None:
            writer.is_sound = False

    def loads_ended(self, finished: Collection[str], failed: Collection[str], bad_blocks: Collection[int]) -> None:
        """The loads of the `finished` request ids are over on all ranks. A failure may be told earlier."""
        self._bad_targets.update(bad_blocks)
        for request, writer in self._loading.items():
            if request.request_id in failed:
                writer.is_sound = False
            elif request.request_id in finished:
                writer.has_loaded = True

    def is_loading(self, request: "Request") -> bool:
        """Whether the request has got blocks but no step. It then waits for the load of some connector."""
        return request in self._loading or request in self._admitted

    def finished(self, request: "Request") -> None:
        self._loading.pop(request, None)
        self._admitted.pop(request, None)

    # -- weights -----------------------------------------------------------

    def outdate(self) -> None:
        """The weights have changed. All blocks and all admissions so far are old."""
        self._weights += 1
        self._changed_at = {None: self._weights}

    def outdate_adapters(self, paths: Iterable[str]) -> None:
        """Like `outdate`, for the requests with these adapters. No other request can hit their blocks."""
        self._weights += 1
        self._changed_at.update(dict.fromkeys(paths, self._weights))

    def _oldest_valid(self, writer: Writer | None) -> int:
        if writer is None:
            return self._weights
        return self._changed_at.get(writer.adapter_path) or self._changed_at.get(None, 0)

    def reads_old_media(self, request: "Request") -> None:
        self._builds_on(self._writers[request], _UNKNOWN_WEIGHTS)

    def distrust_load(self, request: "Request") -> None:
        """If this new admission waits for a load, another connector brings KV whose weights nobody has compared."""
        self._writers[request].trusts_load = False

    def _inherit_weights(self, writer: Writer) -> None:
        if writer.rests_on:
            self._builds_on(writer, min(hit.weights for hit in writer.rests_on))

    def _builds_on(self, writer: Writer, weights: int) -> None:
        if weights < self._oldest_valid(writer) <= writer.weights:
            self._faults.record(OLD_WEIGHTS, _ON_OLD_WEIGHTS, level=logging.INFO)
        writer.weights = min(writer.weights, weights)

    def _weights_of(self, mark: Mark) -> int:
        """Call this after `_is_sound`, which tells the writer of its hit."""
        weights = self._weights if mark.writer is None else mark.writer.weights
        return min([weights, *(earlier.weights for earlier in mark.rests_on)]) if mark.rests_on else weights

    # -- saves -------------------------------------------------------------

    def may_save(self, request: "Request") -> bool:
        """False if it is already known that the request's saves would be refused."""
        writer = self._writers[request]
        if not (writer.is_sound or writer.is_reported or self._blocks.get_hashes):  # no refused mark will report this
            writer.is_reported = True
            fault = ON_NAN if writer.on_nan else UNCONFIRMED
            self._faults.record(fault, f"{_CAUSES[fault]}; its further blocks are not saved")
        return writer.is_sound and writer.weights >= self._oldest_valid(writer)

    def emitted(self, job: Job, request: "Request") -> None:
        """The job saves blocks of the request's newest admission."""
        self._savers[job.job_id] = self._writers[request]
        self._open_saves[job.job_id] = job, self._writers[request]

    def is_open(self, job_id: int) -> bool:
        return job_id in self._open_saves

    def settled(self, job: Job) -> None:
        self._open_saves.pop(job.job_id, None)

    def dropped(self, job: Job) -> None:
        """No rank will hear of this job."""
        self._savers.pop(job.job_id, None)
        self._blocks.stop_watching(job.job_id)

    @property
    def owes_verdicts(self) -> bool:
        """Whether the ranks hold jobs that only a further step can start."""
        return bool(self._verdicts.confirmed) or any(step.saves for step in self._in_flight)

    def note_names(self, block_ids: Sequence[int], names: Sequence[bytes]) -> None:
        """The writer of these blocks calls them so. Only a model whose draft reads ahead needs this (`WantOwnBytes`).

        Such a block also depends on the tokens behind it, and these are part of its name. But vLLM's cache goes by the hash
        alone, and may give the block to a request that continues differently (contract G18).
        """
        for block_id, name in zip(block_ids, names, strict=True):
            if (mark := self._marks.get(block_id)) is not None:
                mark.names = mark.names or {}
                mark.names[block_id] = name

    def has_name(self, block_id: int, name: bytes) -> bool:
        mark = self._marks.get(block_id)
        return mark is not None and mark.names is not None and mark.names.get(block_id) == name

    # -- NaN ---------------------------------------------------------------

    def found_nan(self, job_id: int, position: int) -> list[int]:
        """A rank has found NaN in this block of an open save. Returns the later open saves that may build on the NaN.

        The NaN may have begun earlier, in KV that no rank checks. So the whole admission is suspect.
        """
        job, saver = self._open_saves[job_id]
        mark = self._marks.get(job.block_ids[position])
        if new := {writer.number for writer in (saver, mark and mark.author) if writer and not writer.on_nan}:
            self._spread_nan(new)
        return [later for later, (_, writer) in self._open_saves.items() if later > job_id and writer.on_nan]

    def _spread_nan(self, suspects: set[int]) -> None:
        """Refuse all blocks of these admissions, and of those that build on them. This is rare, so it may search all marks."""
        blocks_of: dict[Mark, list[int]] = {}
        for block_id, mark in self._marks.items():
            blocks_of.setdefault(mark, []).append(block_id)
        savers = (writer for _, writer in self._open_saves.values())
        writers = {*self._writers.values(), *savers, *filter(None, map(_author_of, blocks_of))}
        for writer in sorted(writers, key=lambda writer: writer.number):
            if not suspects.isdisjoint([writer.number, *writer.sources, *_authors_of(writer.rests_on)]):
                suspects.add(writer.number)
                writer.on_nan = True
                writer.is_sound = False
        self._blocks.stop_watching_all()
        for mark, block_ids in blocks_of.items():
            if not mark.is_refused and (author := _author_of(mark)) and author.on_nan:
                mark.is_confirmed = False
                mark.block_ids = block_ids
                self._refuse(mark, ON_NAN)

    # -- steps -------------------------------------------------------------

    @property
    def last_step(self) -> int:
        """The number of the newest schedule. The first schedule has the number 1."""
        return self._last_step

    @property
    def awaits_output(self) -> bool:
        """Whether the output of the newest schedule has yet to arrive."""
        return bool(self._in_flight)

    def begin_step(self, output: "SchedulerOutput", stores: Iterable[Job]) -> Verdicts:
        """This schedule goes to the ranks, with these store jobs. Returns the verdicts on the jobs of earlier steps."""
        self._last_step += 1
        if self._admitted or self._loading:
            self._start_writers(output)
        if self._copies:
            self._check_copies(output)
        saves = {}
        for job in stores:
            saves[job.job_id] = Mark((), self._savers.pop(job.job_id, None), self._marks_of(set(job.block_ids)))
        for mark in self._new_marks:
            self._check_plan(mark, output)
        step = _Step(self._last_step, output.num_scheduled_tokens, self._new_marks, saves, self.take_verdicts())
        self._in_flight.append(step)
        self._new_marks = []
        return step.told

    def take_verdicts(self) -> Verdicts:
        verdicts = self._verdicts
        if not (verdicts.confirmed or verdicts.refused):
            return _NO_VERDICTS
        self._verdicts = Verdicts()
        return verdicts

    def _start_writers(self, output: "SchedulerOutput") -> None:
        scheduled = output.num_scheduled_tokens
        for request in [request for request in self._loading if request.request_id in scheduled]:
            writer = self._loading.pop(request)
            writer.first_step = self._last_step
            writer.is_sound &= writer.has_loaded
            if self._bad_targets and not self._blocks.get_hashes:  # otherwise `hashed` has checked the loaded blocks
                writer.is_sound &= self._bad_targets.isdisjoint(self._blocks.computed(request))
        copies = output.kv_cache_block_copies or ()
        for request, block_ids in self._admitted.items():
            writer = self._writers[request]
            # A hit that ends within a block goes on in a copy, so the request's table lacks the block that it has hit.
            if sources := {copy.src_block_id for copy in copies if copy.dst_block_id in block_ids}:
                writer.rests_on |= self._marks_of(sources)
            if request.request_id in scheduled:
                writer.first_step = self._last_step
            else:
                self._loading[request] = writer
                if not writer.trusts_load:
                    self._builds_on(writer, _UNKNOWN_WEIGHTS)
        self._admitted.clear()

    def _check_copies(self, output: "SchedulerOutput") -> None:
        """A step without a forward may skip its copies."""
        targets = {copy.dst_block_id for copy in output.kv_cache_block_copies or ()}
        for mark in self._copies:
            if not output.num_scheduled_tokens or not targets.issuperset(mark.block_ids):
                self._refuse(mark, TAKEN_BACK)
        self._copies.clear()

    def _check_plan(self, mark: Mark, output: "SchedulerOutput") -> None:
        """`TakeBack`: refuse at once what no output can confirm, before another request can hit it (contract G34)."""
        if (request := mark.planned_for) is not None:
            mark.planned_for = None
            mark.writer = self._writer(request)
            scheduled = output.num_scheduled_tokens.get(request.request_id, 0)
            if mark.writer is None or request.num_computed_tokens + scheduled < mark.end:
                self._refuse(mark, TAKEN_BACK)
        if mark.writer is not None and not mark.writer.is_sound:
            self._refuse(mark, UNCONFIRMED)

    def end_step(self, output: "SchedulerOutput | None") -> None:
        """`Confirm` and `Verdict`: the output of this schedule has arrived. None stands for the oldest schedule in flight.

        Outputs arrive in order, so all earlier steps have failed (`FailStep`). vLLM's recovery passes an unknown schedule.
        """
        while self._in_flight:
            step = self._in_flight.popleft()
            if output is None or step.scheduled is output.num_scheduled_tokens:
                self._confirm(step)
                return
            self._fail(step)

    def _confirm(self, step: _Step) -> None:
        for mark in step.marks:
            if mark.is_refused:
                continue
            if self._is_sound(mark):
                mark.is_confirmed = True
                mark.author = _author_of(mark)
                mark.weights = min(mark.weights, self._weights_of(mark))
                _close(mark)
            else:
                self._refuse(mark, UNCONFIRMED)
        for job_id, mark in step.saves.items():
            if self._is_sound(mark) and self._weights_of(mark) >= self._oldest_valid(mark.writer):
                self._verdicts.confirmed.append(job_id)
            else:
                self._refuse_save(job_id)

    def _is_sound(self, mark: Mark) -> bool:
        """Whether all that the mark's blocks were computed on is confirmed."""
        if (writer := mark.writer) is not None:
            if writer.rests_on:
                writer.is_sound &= all(hit.is_confirmed for hit in writer.rests_on)
                self._inherit_weights(writer)
                writer.sources = tuple(_authors_of(writer.rests_on))
                writer.rests_on.clear()
            if writer.first_step is not None and writer.first_step <= self._last_failed_step:
                writer.is_sound = False  # the failed step may have written into a block that has no hash yet
            if not writer.is_sound:
                return False
        return not mark.rests_on or all(earlier.is_confirmed for earlier in mark.rests_on)

    def _fail(self, step: _Step) -> None:
        if step.scheduled:
            self._last_failed_step = step.number
        self._blocks.stop_watching_all()
        for mark in step.marks:
            self._refuse(mark, STEP_FAILED)
        for job_id in step.saves:
            self._refuse_save(job_id)
        # Some ranks may not have seen the step's plan.
        self._verdicts.confirmed += step.told.confirmed
        self._verdicts.refused += step.told.refused

    def _refuse(self, mark: Mark, fault: str) -> None:
        mark.is_refused = True
        if fault == UNCONFIRMED and (author := _author_of(mark)) and author.on_nan:
            fault = ON_NAN
        if block_ids := {block_id for block_id in mark.block_ids if self._marks.get(block_id) is mark}:
            self._blocks.evict(block_ids)
            meaning = f"{_CAUSES[fault]}; these blocks are not saved, and are evicted from the local prefix cache"
            self._faults.record(fault, meaning, count=len(block_ids))
        _close(mark)

    def _refuse_save(self, job_id: int) -> None:
        self._verdicts.refused.append(job_id)
        self._blocks.stop_watching(job_id)


def _author_of(mark: Mark) -> Writer | None:
    """The copy of a recurrent state has no writer, and rests on the mark of its source."""
    return mark.author or mark.writer or next(map(_author_of, mark.rests_on), None)


def _authors_of(marks: Iterable[Mark]) -> set[int]:
    return {author.number for mark in marks if (author := _author_of(mark))}


def _close(mark: Mark) -> None:
    """A mark lives as long as its blocks are cached, and must not keep earlier marks alive."""
    mark.block_ids = ()
    mark.writer = None
    mark.rests_on = ()
