"""Checks on real KV that ranks with replicated KV do hold the same bytes.

Such ranks share one object for each block. vLLM's configuration says which ranks they are, and this check protects
models for which that is wrong.

The first step that computes a full block of such a group asks every rank for a sample of that block. Only values that a
step has written count. Saves wait here until the samples have agreed, which takes a step or two. After that the check
costs nothing. If the samples differ, the engine neither saves nor loads any more. Spec: `Copies`.

The samples travel with the ranks' reports, because a failed rank would block a collective operation.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from kvledger.cache.groups import Group, GroupPlan
from kvledger.cache.samples import Sample, differing_layer
from kvledger.errors import ProtocolError
from kvledger.protocol import NO_BLOCK, Job

if TYPE_CHECKING:
    from vllm.v1.request import Request

NOT_REPLICATED = "ranks are not copies"
"""The name of the fault."""
BLANK_SAMPLES = 3
"""Zeros prove nothing, so the group is asked again. If so many computed blocks have only zeros, the model writes nothing else:
dummy weights with an FP8 cache do that."""
TAIL_SHARE = 16
"""A tail may be saved before any block is full. So a step that writes a 16th of a block is sampled, too: about 64 values."""


class ReplicationCheck:
    """Asks the ranks for samples of each replicated cache group, and holds the group's saves back until the samples agree.

    `group_of` gives the cache group of a block's name.
    """

    def __init__(self, plan: GroupPlan, group_of: Callable[[bytes], int]) -> None:
        self._plan = plan
        self._group_of = group_of
        self._open = {group.index: group for group in plan.groups if group.replicas > 1}
        """Groups with replicated KV that no step is asking about, and that have not passed."""
        self._asked: dict[int, tuple[Group, dict[int, Sample]]] = {}
        """Groups whose samples are on their way, with the samples so far by rank."""
        self._blank = dict.fromkeys(self._open, 0)
        self._begun_earlier: set[int] = set()
        """Asked groups whose block the step only completes. The step alone may change too few values for a verdict."""
        self._held: list[Job] = []
        self.difference: str | None = None
        """What the samples have shown, if ranks differ."""

    @property
    def has_work(self) -> bool:
        """Whether a group still needs a sample, which any later step may give."""
        return bool(self._open) and self.difference is None

    @property
    def awaits_samples(self) -> bool:
        return bool(self._asked)

    def choose(self, request: "Request", scheduled: int, tables: Sequence[Sequence[int]]) -> list[tuple[int, int]]:
        """The groups and blocks to sample after a step that computes so many tokens of this request.

        A loaded block would prove nothing, because these ranks load the same object. So only a block counts that the step fills.
        """
        end = request.num_computed_tokens + scheduled
        # vLLM may run the last tokens of a hit through the model again, and does not write their blocks then.
        hit_end = request.replay_start + self._plan.replay_tokens if request.replay_start else 0
        begin = max(request.num_computed_tokens, hit_end)
        chosen = []
        for group in list(self._open.values()):
            index = (end - 1) // group.block_size if group.recurrent else end // group.block_size - 1
            fills_block = (index + 1) * group.block_size > begin
            if not fills_block:
                if not self._plan.tail_unit or (end - begin) * TAIL_SHARE < group.block_size:
                    continue
                index += 1
            if (block_id := tables[group.index][index]) != NO_BLOCK:
                self.ask(group.index)
                if fills_block and not group.recurrent and index * group.block_size < begin:
                    self._begun_earlier.add(group.index)
                chosen.append((group.index, block_id))
        return chosen

    def ask(self, group: int) -> None:
        """`Ask`: the step's plan asks every rank for a sample of this group."""
        self._asked[group] = self._open.pop(group), {}

    def answer(self, samples: Iterable[Sample]) -> None:
        """`Answer`. With the last rank's sample the group passes, differs, or is asked again.

        Raises:
            ProtocolError: a sample that nobody has asked for.
        """
        for sample in samples:
            group, by_rank = self._asked.get(sample.group, (None, {}))
            if group is None or sample.rank in by_rank:
                raise ProtocolError(f"nobody asked for a sample of group {sample.group}", rank=sample.rank)
            by_rank[sample.rank] = sample.as_written() if group.index in self._begun_earlier else sample
            if len(by_rank) == self._plan.num_ranks:
                del self._asked[group.index]
                self._begun_earlier.discard(group.index)
                self._judge(group, by_rank)

    def _judge(self, group: Group, by_rank: dict[int, Sample]) -> None:
        if self._prove_nothing(group, by_rank.values()):
            self._open[group.index] = group
            return
        for rank, sample in sorted(by_rank.items()):
            first = rank - rank % group.replicas
            if layer := differing_layer(by_rank[first], sample):
                self.difference = f"ranks {first} and {rank} hold different KV in {layer} (cache group {group.index})"
                return

    def _prove_nothing(self, group: Group, samples: Collection[Sample]) -> bool:
        if not all(sample.layers for sample in samples):
            return True
        if not all(sample.is_blank for sample in samples):
            return not any(sample.is_written for sample in samples)
        self._blank[group.index] += 1
        return self._blank[group.index] < BLANK_SAMPLES

    def sort(self, saves: list[Job]) -> tuple[list[Job], list[Job]]:
        """`Tell` and `Drop`: sort the new and the waiting saves. Returns the jobs to send to the ranks, and the jobs to drop.

        A job waits only for samples that are on their way, so it never keeps its pins for long.
        """
        if not (self._open or self._asked or self._held or self.difference):
            return saves, []
        jobs, self._held = [*self._held, *saves], []
        told, dropped = [], []
        for job in jobs:
            groups = set(map(self._group_of, job.hashes))
            if self.difference or not groups.isdisjoint(self._open):
                dropped.append(job)
            elif groups.isdisjoint(self._asked):
                told.append(job)
            else:
                self._held.append(job)
        return told, dropped
