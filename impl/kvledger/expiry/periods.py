"""The times that follow from `max_age_s`. No clock, thread or store.

A key must not depend on the exact time, or no two requests would share it. So time is cut into *periods*, and all of a customer's
requests within one period get the same deadline. That is `max_age_s` after the period's beginning, so no block is older by then.

    begin                                  end of the period      last use      deadline
      |------------ requests arrive ------------|--- they may wait ---|-- clocks --|
                                                |<------------- grace ----------->|
"""

from kvledger.labels import LAST_TIME, Label

PHASES = 32
"""The customers' periods end at so many different times. More would tell more of a salt to whoever sees its deadline."""
GRACE_SHARE = 16
LEAST_TOLERANCE_S, LONGEST_PAUSE_S = 2, 600


def grace_s(max_age_s: int) -> int:
    return max(1, max_age_s // GRACE_SHARE)


def tolerance_s(max_age_s: int) -> int:
    """By how much clocks may differ without a fault."""
    return max(LEAST_TOLERANCE_S, grace_s(max_age_s) // 4)


def sweep_every_s(max_age_s: int) -> int:
    """The tolerance and this pause make half of the grace. So a clock that is ahead shows before it can extend a block's use."""
    return min(max(1, grace_s(max_age_s) // 4), LONGEST_PAUSE_S)


def dated(label: Label, now: float, max_age_s: int) -> Label:
    """The label with the times of a request that arrives now."""
    period_s = max_age_s - grace_s(max_age_s)
    phase_s = int(label.customer or "0", 16) % PHASES * period_s // PHASES
    begin = min(max(0, int(now) - (int(now) - phase_s) % period_s), LAST_TIME - max_age_s)
    return label._replace(begin=begin, deadline=begin + max_age_s)


def end_of_period(label: Label) -> float:
    """From then on, new requests get other keys. Infinite without a deadline."""
    return label.deadline - grace_s(label.deadline - label.begin) if label.deadline else float("inf")


def last_use(label: Label) -> float:
    """From then on, no load and no save begins. Infinite without a deadline."""
    return (end_of_period(label) + label.deadline) / 2
