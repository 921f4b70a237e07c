"""Writes and reads the notes which say that a request has computed NaN on a block (`scheduler/suspects.py`).

A note is an empty object in the store's memory. A lost note leaves one guard: no request's save passes a step with NaN.
"""

import contextlib
from collections.abc import Sequence
from functools import partial

from kvledger.keys import Note
from kvledger.mooncake.codes import Code
from kvledger.protocol import Discard, Job
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.store.calls import StoreCallError

_WRITTEN = (0, int(Code.OBJECT_ALREADY_EXISTS))


def _note_keys(context: RankContext, names: Sequence[bytes], epoch: str) -> list[str]:
    return context.objects.key_space.note_keys(Note.SUSPECT, names, epoch)


def remove_from_memory(context: RankContext, discards: Sequence[Discard]) -> None:
    """`Remove` and `WriteNote`. The removal comes first, because each note needs a call of its own."""
    context.store.remove([key for one in discards for key in context.objects.discarded_keys(one)])
    if context.objects.rank:
        return
    calls = context.store.calls

    def write(key: str) -> list[int]:
        return [calls.client.put_empty(key)]

    with contextlib.suppress(StoreCallError):  # counted by the call
        for key in (key for one in discards if one.is_suspect for key in _note_keys(context, one.hashes, one.epoch)):
            if calls.call("put", _WRITTEN, partial(write, key))[0] not in _WRITTEN:
                return  # a dead master would hold each further call for seconds


def is_refused(context: RankContext, job: Job) -> bool:
    """`Ask`: whether this save has a cached block with a note. The scheduler side is then told. Raises StoreCallError."""
    if not job.from_cache:
        return False
    answers = context.store.has(_note_keys(context, [job.hashes[p] for p in job.from_cache], job.epoch))
    if noted := tuple(p for p, answer in zip(job.from_cache, answers, strict=True) if answer == 1):
        context.faults.dropped("suspect KV", 1)
        context.suspect_saves.append((job.job_id, noted))
    return bool(noted)
