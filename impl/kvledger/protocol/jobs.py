"""The messages between the scheduler side and the ranks: jobs, the plan of a step, and the ranks' reports.

A job is self-contained. A rank needs nothing but the job to run it, and keeps nothing by request. The code and the
model call a save a *store*. Model: the records `Job`, `Copied` and `Report`; `RANK_LIFE` is the rank's half of the
actions from `RankAccept` to `TakeReports`.

A step may make thousands of these values. A `Struct` is built and pickled in C, unlike a frozen dataclass. The values
cannot be part of a reference cycle, so `gc=False` hides them from the garbage collector.
"""

import enum

from msgspec import Struct

from kvledger.errors import ProtocolError

NO_BLOCK = 0
"""vLLM's null block: in a table, the place of a block that vLLM has given back because no layer looks at it any more."""


class Kind(enum.Enum):
    """What a job does with its blocks."""

    STORE = "store"
    LOAD = "load"

    __hash__ = object.__hash__  # Enum's own hash is a Python function, and every hook looks a kind up


class Result(enum.IntEnum):
    """How a job ended on one rank, from good to bad; a job's result is the worst over its ranks."""

    DONE = 0
    REFUSED = 1  # the store had no space; nothing moved
    FAILED = 2  # final failure; nothing moves any more
    DROPPED = 3  # never started on this rank
    INDETERMINATE = 4  # the call gave up; bytes may have moved later
    UNAVAILABLE = 5  # the store did not answer, or is skipped for that reason; this says nothing about the blocks


class Life(enum.Enum):
    """The state of a job on one rank."""

    QUEUED = "queued"
    RUNNING = "running"
    COPIED = "copied"  # a staged save whose blocks are in staging memory, and that no longer reads them
    QUARANTINED = "quarantined"
    REPORTED = "reported"


# (life, action) -> life. A missing entry is a refusal.
RANK_LIFE: dict[tuple[Life, str], Life] = {
    (Life.QUEUED, "RankStart"): Life.RUNNING,
    (Life.QUEUED, "RankDrop"): Life.REPORTED,
    (Life.RUNNING, "RankCopied"): Life.COPIED,
    (Life.RUNNING, "RankFinish"): Life.REPORTED,
    (Life.COPIED, "RankFinish"): Life.REPORTED,
    (Life.RUNNING, "RankQuarantine"): Life.QUARANTINED,
    (Life.RUNNING, "RankExpire"): Life.REPORTED,
    (Life.COPIED, "RankExpire"): Life.REPORTED,
    (Life.QUARANTINED, "RankExpire"): Life.REPORTED,
}


class Job(Struct, frozen=True, gc=False):
    """One save or load, which every rank performs on its shard of the same blocks.

    `block_ids[i]` holds (store) or receives (load) the KV that is called `hashes[i]` (`keys.py`). Both are copies: nothing
    that the scheduler side changes later is visible to a queued job.

    Raises:
        ProtocolError: no blocks, or lengths that differ.
    """

    job_id: int
    kind: Kind
    generation: int
    block_ids: tuple[int, ...]
    hashes: tuple[bytes, ...]
    epoch: str = ""
    """Key epoch at emission (changed by a cache reset)."""
    reply_to: str = ""
    """Loads: the request id that vLLM wants to hear back (`get_finished`). Used for the answer only."""
    keep: bool = False
    """Stores: the store is asked to evict other objects first. This and the next two fields are hints: no rule depends on them."""
    home: bytes = b""
    """Stores: jobs with equal values should go to the same storage node, on every rank. Empty: any node."""
    beside: bytes = b""
    """Stores: the name of an earlier block of this conversation. If the store has that block, its node is better than `home`."""
    forms: tuple[tuple[int, int], ...] = ()
    """Loads: the `keys.Form` in which the store has each block. Empty if all blocks have the form that this engine writes."""
    from_disk: tuple[int, ...] = ()
    """Loads: the positions of which the lookup found a shard only below the store's memory. A hint for where to read first."""
    tiers: tuple[str, ...] = ()
    """The name of the tier for each of `from_disk`. Empty means the disk tier."""
    copy_up: frozenset[int] = frozenset()
    """Of `from_disk`, the positions that no save will bring into the store's memory. The ranks put what they read of them."""
    partial: tuple[int, ...] = ()
    """Stores: the positions of attention blocks that are only partly filled. Their unused slots can hold any bits."""
    is_write_back: bool = False
    """Stores: the pins keep free blocks from vLLM, so a rank gives up soon if its staging memory is full."""
    from_cache: tuple[int, ...] = ()
    """Stores: the positions of blocks that earlier requests have left. A rank drops the job if one of them is suspect."""

    def __post_init__(self) -> None:
        if not self.block_ids or len(self.block_ids) != len(self.hashes):
            raise ProtocolError(
                f"a job needs as many hashes as blocks, at least one: {len(self.block_ids)} blocks, "
                f"{len(self.hashes)} hashes",
                job_id=self.job_id,
                action="Emit",
            )


class Copied(Struct, frozen=True, gc=False):
    """A rank's message that a staged save no longer reads its blocks, so their pins can go. A `Report` implies the same.

    `ranks` are all ranks that send it in the same step.
    """

    job_id: int
    ranks: tuple[int, ...]


class Abandoned(Struct, frozen=True, gc=False):
    """A rank's message that it has told vLLM of a direct load's failure, although bytes may still move into the blocks.

    The job's `Report` follows when nothing can move any more.
    """

    job_id: int
    ranks: tuple[int, ...]


class Report(Struct, frozen=True, gc=False):
    """A rank's final result for a job. Each rank sends exactly one.

    `bad` lists the positions in the job, counted from 0, that are not known to be saved or loaded. Equal reports of one
    step are merged, and `ranks` names their senders. A mere count could not show that one rank has reported twice.
    """

    job_id: int
    ranks: tuple[int, ...]
    result: Result
    bad: tuple[int, ...] = ()


class Use(Struct, frozen=True, gc=False):
    """A hint for the tiers (`worker/transfer/keeper/`): a request has used these blocks in this order, or waits to load them."""

    epoch: str
    names: tuple[bytes, ...]
    from_disk: tuple[bytes, ...] = ()
    """Those that come from a lower tier, and shall return to the store's memory. `tiers` is as in `Job`."""
    forms: tuple[tuple[bytes, int, int], ...] = ()
    """Name and `keys.Form` of those that were loaded in another form than this engine writes."""
    tiers: tuple[str, ...] = ()


class Discard(Struct, frozen=True, gc=False):
    """Blocks whose objects may be wrong, and that the ranks remove from every tier. The first fields are as in `Job`."""

    hashes: tuple[bytes, ...]
    epoch: str = ""
    forms: tuple[tuple[int, int], ...] = ()
    is_suspect: bool = False
    """Whether other engines must not save their cached copies of these blocks (model `Suspects`)."""


class Prefetches(Struct, frozen=True, gc=False):
    """A hint for the ranks: the hits that wait in vLLM's queue, and that shall be copied into the store's memory meanwhile."""

    order: tuple[int, ...]
    """The numbers of these hits, in the order of the queue. The prefetch of any other hit ends."""
    new: tuple[tuple[int, Use], ...] = ()


class StepPlan(Struct, frozen=True, gc=False):
    """The scheduler side's message to the ranks for one step: the new jobs, and the verdicts on earlier jobs."""

    namespace: str
    jobs: tuple[Job, ...] = ()
    """The ranks hold each store among them until a later plan confirms or cancels it."""
    cancelled: tuple[int, ...] = ()
    """For `RankDrop`: the ids of loads that nobody waits for any more, and of held stores that are refused."""
    discard: tuple[Discard, ...] = ()
    """Blocks that have changed while they were pinned, that were computed on NaN, or on which a request has computed NaN."""
    forward: bool = True
    """Whether anything is computed in the step; False in an `EmptyStep`, in which a rank may wait a moment for a report."""
    samples: tuple[tuple[int, int], ...] = ()
    """Cache groups, each with a block that this step fills. Every rank answers once with a sample of it (model `Copies`)."""
    uses: tuple[Use, ...] = ()
    confirmed: tuple[int, ...] = ()
    """The ids of held stores that may start, because all their blocks are confirmed. A plan may repeat a verdict."""
    prefetches: Prefetches | None = None
    """None if nothing has changed."""
    step: int = 0
    """The step's number in an engine that can have early loads, and otherwise 0. A rank keeps a numbered step's fence."""
    early_loads: tuple[int, ...] = ()
    """The ids of the loads that wait only for the fence of the previous step (`scheduler/early_loads.py`)."""
    loads_at_bind: bool = False
    """Whether the loads start when a rank binds this plan. Otherwise they start in `start_load_kv`, after the forward."""
