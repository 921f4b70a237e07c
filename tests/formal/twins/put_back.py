"""Faults that `./dev generate --twin NAME` must find by itself. Release 0.5.0 had the first four, and 0.6.0 the last four."""

import contextlib
import dataclasses
from unittest import mock

from kvledger import sides
from kvledger.identity import ranks
from kvledger.protocol import NO_BLOCK
from kvledger.protocol.grades import UNKNOWN_WEIGHTS, WeightGrades
from kvledger.protocol.marks import Marks
from kvledger.scheduler.answer_windows import AnswerWindows
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.confirmed import ConfirmedBlocks
from kvledger.scheduler.deferred import DeferredSaves
from kvledger.scheduler.end_saves import EndSaves
from kvledger.scheduler.epochs import Epochs
from kvledger.scheduler.lookup.hits import Hits
from kvledger.scheduler.side import SchedulerSide
from kvledger.scheduler.suspects import Suspects
from kvledger.scheduler.weights import Weights
from kvledger.scheduler.write_back import WriteBack
from kvledger.vllm_glue import writes
from kvledger.vllm_glue.engine import Engine
from kvledger.worker.memory.nan_check import NanCheck


@contextlib.contextmanager
def aborted_load():
    """The save of an answer trusts `num_computed_tokens`, which also counts the tokens that another connector still loads."""

    def note_finish(self, request):
        has_answer = self._plan.slides and self._plan.floor(request.num_computed_tokens) > request.num_prompt_tokens
        admission = self._admissions.current(request)
        if has_answer and admission and self._ledger.open_load(request.request_id) is None:
            admission.note_step(0)
            self.confirmed.loads_ended({request.request_id}, (), ())
        finished(self, request)

    finished = SchedulerSide.finished
    with mock.patch.object(SchedulerSide, "finished", note_finish), mock.patch.object(writes, "uncount_loaded_answer"):
        yield


def freed_window():
    """Nothing keeps the window at an answer's last whole block, so vLLM frees it before the answer ends."""
    return mock.patch.object(AnswerWindows, "follow")


def own_hit_as_foreign():
    """A hit beyond vLLM's whole blocks counts as another connector's load, unless vLLM has copied the next block."""
    match, build_step = SchedulerSide.match, SchedulerSide.build_step
    asked = {}

    def note_match(self, request, local):
        asked[request] = local
        return match(self, request, local)

    def guess_load(self, output):
        copied = {copy.dst_block_id for copy in output.kv_cache_block_copies or ()}
        while asked and self._plan.groups:
            request, local = asked.popitem()
            if request.request_id in output.num_scheduled_tokens and request.num_computed_tokens > local:
                behind = self.blocks.table(request.request_id)[self._plan.count(local) :]
                if next((block for block in behind if block != NO_BLOCK), NO_BLOCK) not in copied:
                    output = dataclasses.replace(output, has_sync_kv_loads=True)
        asked.clear()
        return build_step(self, output)

    return mock.patch.multiple(SchedulerSide, match=note_match, build_step=guess_load)


def no_tails():
    """With a draft or unequal blocks, a state is saved only where a block of each group ends."""
    plan_groups = sides.plan_groups

    def without_tails(*arguments):
        plan = plan_groups(*arguments)
        has_tails = not plan.ahead and len({group.block_size for group in plan.groups}) == 1
        return plan if has_tails else dataclasses.replace(plan, tail_unit=0)

    return mock.patch.object(sides, "plan_groups", without_tails)


def wrong_tail():
    """A partly filled block of attention is saved from the request's first block."""
    sources = EndSaves._sources

    def with_first_block(self, admission, pieces, states):
        found = sources(self, admission, pieces, states)
        tables = self.tables(admission)
        for number, source in enumerate(found):
            if not source.piece.is_whole and not source.piece.group.slides:
                found[number] = source._replace(block_id=tables[source.piece.group.index][0])
        return found

    return mock.patch.object(EndSaves, "_sources", with_first_block)


def kept_window():
    """The window of an answer is never given back."""
    return mock.patch.object(AnswerWindows, "release")


def superseded_first():
    """A full folder deletes a superseded state before all other files."""
    return mock.patch("kvledger.tiers.disk.candidates.goes_first", return_value=True)


def early_load():
    """The loads of a kv_producer run beside the previous step, although vLLM frees that step's blocks at once."""
    bind = Engine.bind

    def bind_and_assume(self, *arguments):
        bind(self, *arguments)
        self.facts = dataclasses.replace(self.facts, defers_frees=True)

    return mock.patch.object(Engine, "bind", bind_and_assume)


def early_free():
    """vLLM says that it defers its frees, but frees a request's blocks under a step in flight."""
    return mock.patch("vllm.v1.core.sched.scheduler.Scheduler._request_blocks_can_be_freed", return_value=True)


def first_rank_only():
    """The name of the weights covers only the first rank."""
    content = ranks._content
    return mock.patch.object(ranks, "_content", lambda readings: content(readings[:1]))


def unseen_reset():
    """Nobody reads the weights after a reset that spares the connector."""
    return mock.patch.object(Weights, "hint")


def trusted_code():
    """Unknown code counts as harmless if the weights look the same."""
    return mock.patch.object(Epochs, "unknown_call", lambda self, call, _label="": self.weights_written(call))


def never_equal():
    """New weights get private keys, although they can be read."""
    return mock.patch.object(Epochs, "_share_by_content", lambda self, _content: self._isolate(is_cache_empty=False))


def old_blocks():
    """Blocks of old weights are saved under the new keys."""
    return mock.patch.object(WeightGrades, "outdate")


def on_old_blocks():
    """Blocks that were computed on top of old blocks count as new."""
    lower = Marks.lower

    def ignore_weights(self, writer, grade):
        if grade <= UNKNOWN_WEIGHTS:
            lower(self, writer, grade)

    return mock.patch.object(Marks, "lower", ignore_weights)


def old_pictures():
    """A request is saved although old weights have encoded its picture."""
    return mock.patch.object(ConfirmedBlocks, "reads_old_media")


def old_sibling():
    """What another connector loads counts as KV of the new weights."""
    return mock.patch.object(ConfirmedBlocks, "distrust_load")


def old_adapter():
    """The blocks of a replaced adapter are saved under the new adapter's name."""
    return mock.patch.object(WeightGrades, "outdate_adapters")


def no_look_before_step():
    """Only a new request makes the engine read its weights. A running request goes on saving under the old keys."""
    follow = Epochs.follow

    def only_for_requests(self, ledger, *, admitting):
        return follow(self, ledger, admitting=True) if admitting else None

    return mock.patch.object(Epochs, "follow", only_for_requests)


@contextlib.contextmanager
def read_in_sleep():
    """The engine reads its weights when a request arrives, also while the ranks sleep."""
    arrived = SchedulerSide.arrived

    def read_first(self, request):
        self._follow_weights(admitting=True)
        arrived(self, request)

    with (
        mock.patch.object(SchedulerSide, "arrived", read_first),
        mock.patch.object(ranks.Ranks, "called"),
        mock.patch.object(Engine, "are_weights_asleep", return_value=False),
    ):
        yield


def saved_nan():
    """No save looks for NaN."""
    return mock.patch.object(NanCheck, "rows_with_nan", return_value=[])


def unheard_nan():
    """The scheduler side ignores NaN in a step's output."""
    return mock.patch.object(Marks, "computed_nan", return_value=0)


def served_suspects():
    """The hit of a request with NaN stays in the store."""
    return mock.patch.object(Suspects, "computed_nan", return_value=())


def unpinned_write_back():
    """vLLM can allocate the blocks of a write-back before the ranks have copied them."""
    pin, release = Blocks.pin, Blocks.release
    unpinned = set()

    def pin_only_used(self, jobs, **options):
        unpinned.update((self, job.job_id) for job in jobs if not self.pool.blocks[job.block_ids[0]].ref_cnt)
        pin(self, [job for job in jobs if (self, job.job_id) not in unpinned], **options)

    def release_only_pinned(self, released):
        release(self, [one for one in released if (self, one.job_id) not in unpinned])

    return mock.patch.multiple(Blocks, pin=pin_only_used, release=release_only_pinned)


@contextlib.contextmanager
def stale_note():
    """A deferred save survives the allocation of its block, and nobody compares the block's hash."""
    with (
        mock.patch.object(DeferredSaves, "drop", return_value=0),
        mock.patch.object(DeferredSaves, "origin", lambda self, block_id: self._origins.get(block_id)),
    ):
        yield


def never_written_back():
    """A deferred save never happens."""
    return mock.patch.object(WriteBack, "emit", return_value=[])


def taken_back_step():
    """A block counts as computed although vLLM has preempted its request before the step."""
    return mock.patch.object(Marks, "take_back")


def failed_step():
    """The blocks of a step are saved although its output has never arrived."""
    return mock.patch.object(Marks, "fail_step", Marks.end_step)


def only_cached_windows():
    """Only those blocks of a window are saved that vLLM has cached. Without the local prefix cache, these are none."""

    def without_windows(_self, plan, _request, tables):
        windows = {group.index for group in plan.groups if group.window is not None}
        return [[NO_BLOCK] * len(table) if group in windows else table for group, table in enumerate(tables)]

    return mock.patch("kvledger.scheduler.saves.reachable", without_windows)


def never_again():
    """An engine without lookups never learns that the store has lost a popular prompt."""
    return mock.patch.object(Hits, "recheck")


def dropped_token():
    """A streaming-input session is saved although its state or its draft has read a token that vLLM has dropped."""
    return mock.patch.object(ConfirmedBlocks, "dropped_token")


TWINS = {
    twin.__name__: twin
    for twin in (
        aborted_load,
        freed_window,
        own_hit_as_foreign,
        no_tails,
        wrong_tail,
        kept_window,
        superseded_first,
        early_load,
        early_free,
        first_rank_only,
        unseen_reset,
        trusted_code,
        never_equal,
        old_blocks,
        on_old_blocks,
        old_pictures,
        old_sibling,
        old_adapter,
        no_look_before_step,
        read_in_sleep,
        saved_nan,
        unheard_nan,
        served_suspects,
        unpinned_write_back,
        stale_note,
        never_written_back,
        taken_back_step,
        failed_step,
        only_cached_windows,
        never_again,
        dropped_token,
    )
}
