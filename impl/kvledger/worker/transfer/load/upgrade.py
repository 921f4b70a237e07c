"""During an upgrade of the store, the loads of a model with recurrent state put their objects into the new store themselves.

For other models a save does that, and the request does not wait. But a save cannot read a loaded state, because the
request's next step may overwrite it. Model: `StoreAgain` of `TwoStores`.
"""

from collections.abc import Sequence

from kvledger.mooncake.codes import is_final
from kvledger.mooncake.two_stores import TwoStores
from kvledger.protocol import Result
from kvledger.worker.transfer.base import Transfer
from kvledger.worker.transfer.batch import Batch, Sizes


def store_again(load: Transfer, batch: Batch, verified: Sequence[int], arrived: Sizes) -> Sequence[int]:
    """Put the `verified` positions that the new store lacks. Returns the positions that still count as loaded."""
    context, client = load.context, load.context.store.calls.client
    run, group, positions, slot = batch.run, batch.group, batch.positions, batch.slot
    upgrades = isinstance(client, TwoStores) and client.loads_store and client.old.usable
    if not upgrades or slot.motion.goes_on or not verified:
        return verified
    answers = context.store.has([run.keys[p] for p in verified])
    lacking = {p for p, answer in zip(verified, answers, strict=True) if answer == 0}
    rows = batch.rows_of(lacking)
    if not rows:
        return verified
    if load.touches_blocks:
        pointers, sizes = group.segments([run.job.block_ids[p] for p in positions], slot)
    else:
        pointers = [slot.pointer(row) for row in range(len(positions))]
        # The row of a sealed object is as it has arrived. Any other row is decompressed by now.
        sizes = [[group.object_bytes if group.secret is None else arrived.get(p, 0)] for p in positions]
    keys = [run.keys[positions[row]] for row in rows]
    context.check_active(run.job)
    pointers, sizes = [pointers[row] for row in rows], [sizes[row] for row in rows]
    codes = context.store.calls.put(keys, pointers, sizes, [slot.motion] * len(rows), keep=False)
    if all(map(is_final, codes)):
        return verified
    # The put may still read this memory, so the request must not get it.
    run.outcome.worsen(Result.INDETERMINATE)
    return ()
