"""How the check stops early: an obstacle, or a signal. Signals wait until the check asks, so none cuts the clean-up short."""

import contextlib
import signal
from collections.abc import Iterable, Iterator

from kvledger.cli.doctor import Finding
from kvledger.errors import KvledgerError

_SIGNALS = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGHUP})


class NotChecked(KvledgerError):
    """The check cannot go on. The text says why."""


class Interrupted(NotChecked):
    """Somebody has sent a signal, such as Ctrl-C."""

    def __init__(self, number: int) -> None:
        self.number = number
        super().__init__(f"interrupted by {signal.Signals(number).name}")


@contextlib.contextmanager
def signals_held() -> Iterator[None]:
    """Enter this before Mooncake starts a thread: its own handlers would end the process at once."""
    # Under `nohup` SIGHUP is ignored, but Linux keeps an ignored signal pending if it is blocked.
    held = {number for number in _SIGNALS if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, held)
    try:
        yield
    finally:
        while pending := signal.sigpending() & held:  # the check is over, so a second Ctrl-C has nothing to end
            signal.sigwait(pending)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def stop_if_interrupted() -> None:
    if pending := signal.sigpending() & _SIGNALS:
        raise Interrupted(min(pending))


def stop_if_wrong(findings: Iterable[Finding]) -> None:
    """Raises NotChecked with all that the checks of `kvledger doctor` find wrong."""
    if wrong := [finding.text for finding in findings if not finding.well]:
        raise NotChecked("\n".join(wrong))
