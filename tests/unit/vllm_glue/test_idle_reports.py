"""When an idle engine sends its metrics. `e2e/test_alerts.py` shows that a real server takes them."""

import queue
from unittest.mock import MagicMock

from kvledger.vllm_glue.idle_reports import MOST_REPEATS, IdleReports


class Core:
    """The parts of vLLM's EngineCoreProc that contract O-06 names."""

    def __init__(self):
        self._idle_state_callbacks = []
        self.input_queue, self.output_queue = queue.Queue(), queue.Queue()
        self.scheduler = MagicMock()
        self.scheduler.connector.get_kv_connector_stats.return_value.is_empty.return_value = False

    def idle(self, reports, periods):
        """Returns how many reports the front end has got."""
        before = self.output_queue.qsize()
        for _ in range(periods):
            reports._ask_loop()
            while self._idle_state_callbacks:
                self._idle_state_callbacks.pop()(self)
        return self.output_queue.qsize() - before


def test_reports_end_without_events_and_begin_again_with_the_next_event():
    core, events = Core(), ["step"]
    reports = IdleReports(core, lambda: events[-1])
    assert core.idle(reports, MOST_REPEATS + 5) == MOST_REPEATS
    events.append("the store has gone")
    assert core.idle(reports, 3) == 3


def test_a_busy_engine_is_woken_only_once():
    core = Core()
    reports = IdleReports(core, lambda: "step")
    for _ in range(5):
        reports._ask_loop()
    assert (core.input_queue.qsize(), len(core._idle_state_callbacks)) == (1, 1)


def test_an_error_in_a_report_ends_the_reports_and_not_the_engine(caplog):
    core = Core()
    core.scheduler.make_stats.side_effect = [TypeError("another signature"), MagicMock()]
    assert core.idle(IdleReports(core, lambda: "step"), 2) == 0
    assert caplog.text.count("the metrics change only while the engine serves requests") == 1
