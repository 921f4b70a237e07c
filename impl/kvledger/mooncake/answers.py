"""Counts the store's bad answers as faults."""

import logging
from collections import Counter
from collections.abc import Iterable

from kvledger.mooncake.codes import Code, describe
from kvledger.runtime.faults import Faults


def count_bad_answers(faults: Faults, operation: str, answers: Iterable[int]) -> None:
    """Each answer is an error code, or a wrong number of bytes."""
    for answer, count in Counter(answers).items():
        level = logging.INFO if answer == Code.OBJECT_NOT_FOUND else logging.WARNING  # a cache evicts all day
        faults.record(f"{operation} {answer_name(answer)}", describe(answer), count=count, level=level)


def answer_name(answer: int) -> str:
    """A word or two for an answer of the store that is not what a call is for."""
    if answer > 0:
        return "wrong size"
    try:
        return Code(answer).name
    except ValueError:
        return f"code {answer}"
