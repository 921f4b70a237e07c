"""Which request object, and which of its admissions, a request id stands for."""

import weakref

import pytest

from tests.unit.scheduler.core import STATE, WINDOW, Core


def admitted(core):
    view = core.side.view()
    assert view.admitted == len(view.ledger.trk)
    return view.admitted


def test_a_preemption_ends_an_admission_when_vllm_lists_it():
    core = Core(WINDOW)
    core.preempt(core.add())
    assert admitted(core) == 1
    core.step(preempted_req_ids={"r", "unknown"})
    assert admitted(core) == 0


def test_a_request_resumed_in_the_step_that_preempted_it_stays_although_it_is_listed_late():
    core = Core(WINDOW)
    core.preempt(request := core.add())
    core.admit(request, 0)
    assert core.step(request, 6, preempted_req_ids={"r"})
    core.preempt(request)
    core.step(preempted_req_ids={"r"})
    assert admitted(core) == 0, "a second preemption counts"


def test_the_end_of_a_request_spares_another_object_with_the_same_id():
    core = Core(WINDOW)
    first = core.add()
    second = core.add()
    core.side.finished(first)
    assert core.step(second, 6) == core.blocks(second, (0, 4))


@pytest.mark.parametrize("group", [WINDOW, STATE], ids=["window", "state"])
@pytest.mark.parametrize("event", ["nothing", "preemption", "reset", "load"])
def test_nothing_keeps_a_request_that_has_ended(group, event):
    core = Core(group)
    request = core.add()
    core.compute(request, 13)
    if event == "reset":
        core.side.reset(refused=True)
    elif event != "nothing":
        core.preempt(request)
    if event == "load":
        core.admit(request, 8)
        core.step()
    core.finish(request)
    core.step()
    core.step()
    ended = weakref.ref(request)
    del request
    locals()  # a reset searches the stack, which leaves a copy of this frame's variables
    assert ended() is None
    assert core.is_idle()
