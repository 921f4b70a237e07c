"""Regular expressions that select keys by the times in their labels, for a master that has no other way to compare."""

from kvledger.keys import KEY_END
from kvledger.labels import IN_MEMORY, LAST_TIME

_DIGITS = "0123456789abcdef"
_ANY_TIME = "[0-9a-f]{8}"


def expired(now: float) -> str:
    """The keys whose deadline is now or has passed."""
    return _with_times(_ANY_TIME, _compared(int(now) + 1, is_later=False))


def begun_after(time: float) -> str:
    """The keys whose period begins after this time."""
    return _with_times(_compared(int(time), is_later=True), _ANY_TIME)


def _with_times(begin: str, deadline: str) -> str:
    return f"_d{begin}-{deadline}(?:{IN_MEMORY})?{KEY_END}"


def _compared(time: int, *, is_later: bool) -> str:
    """Each time that is later, or earlier. The first digit that differs decides."""
    digits = f"{min(max(time, 1), LAST_TIME - 1):08x}"
    choices = []
    for at, digit in enumerate(digits):
        below, _, above = _DIGITS.partition(digit)
        if deciding := above if is_later else below:
            choices.append(f"{digits[:at]}[{deciding}][0-9a-f]{{{7 - at}}}")
    return f"(?:{'|'.join(choices)})"
