"""A call that may never return."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def call_in_thread(name: str, call: Callable[[], T]) -> Future[T]:
    """Unlike the thread of an executor, this thread does not keep the process from ending."""
    answer: Future[T] = Future()

    def run() -> None:
        try:
            answer.set_result(call())
        except Exception as error:  # noqa: BLE001 - the future hands it to the caller
            answer.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return answer
