"""Makes a request of a live engine show NaN, and tells what the engine and its store have afterwards."""

import itertools
from collections import Counter


def faults(engine):
    counts = Counter(engine.connector.snapshot()["faults"])
    for rank in engine.ranks:
        counts.update(rank.connector.rank_side.snapshot().faults)
    return counts


def show_nan(engine, name, after_steps=0):
    """One output of the request's steps names it, as the search in a real model runner does."""
    update, steps = engine.scheduler.update_from_output, itertools.count()

    def add_and_update(schedule, output):
        if name in schedule.num_scheduled_tokens:
            output.num_nans_in_logits = dict.fromkeys(schedule.num_scheduled_tokens, 0)
            output.num_nans_in_logits[name] = int(next(steps) == after_steps)
        return update(schedule, output)

    engine.scheduler.update_from_output = add_and_update


def stored(engine, hashes):
    return set(map(engine.hash_in, engine.stored_keys())).intersection(hashes)


def cached(engine):
    return len(engine.pool.cached_block_hash_to_block)
