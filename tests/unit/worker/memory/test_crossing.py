"""The copies through a buffer on the device, as a script and as plain Python, against plain indexing."""

import itertools
import warnings
from unittest import mock

import pytest
import torch

from kvledger.worker.memory import crossing, layout
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.tables import tables_of

WIDTH, UNTOUCHED = 7, -1


@pytest.mark.parametrize("is_script", [True, False], ids=["script", "plain"])
@pytest.mark.parametrize("gap", [0, 2])
def test_exactly_the_named_blocks_and_rows_are_copied_in_pieces_of_any_size(is_script, gap):
    cross = crossing.cross_without_lock() if is_script else crossing.cross
    for count, most in itertools.product([0, 1, 4, 5], [1, 2, 5, 6]):
        views = [torch.arange(18).view(6, 3), torch.arange(100, 124).view(2, 6, 2).transpose(0, 1)]
        before, ids = [view.clone() for view in views], [4, 0, 5, 2, 1][:count]
        row = torch.empty(1, WIDTH, dtype=torch.int64)
        columns = [row[:, :3], row[:, 3:].unflatten(1, (2, 2))]
        memory = torch.full((count + 2, WIDTH + gap), UNTOUCHED)
        rows = memory[1 : count + 1, :WIDTH]
        cross(views, columns, None, ids, rows, most)
        assert rows.equal(torch.cat([view[ids].flatten(1) for view in before], dim=1))
        assert memory[0].eq(UNTOUCHED).all()
        assert memory.flatten()[(count + 1) * (WIDTH + gap) - gap :].eq(UNTOUCHED).all()

        rows += 1000
        source = memory.clone()
        cross(*tables_of(views, columns), ids, rows, most)
        for view, expected in zip(views, before, strict=True):
            expected[ids] += 1000
            assert view.equal(expected)
        assert memory.equal(source)


@pytest.mark.parametrize(("device_bytes", "blocks", "buffer"), [(47, 5, 32), (48, 5, 48), (48, 2, 48), (1, 5, 16)])
@pytest.mark.parametrize("copy", ["gather", "scatter"])
def test_a_layouts_one_buffer_has_as_many_rows_as_its_limit_allows_and_at_least_one(
    monkeypatch, device_bytes, blocks, buffer, copy
):
    """A row has 8 bytes and a gap of 8 bytes."""
    made = CacheLayout.from_tensors({"layer": torch.zeros(6, 8, dtype=torch.uint8)}, 6)
    made.via_buffer = True
    monkeypatch.setattr(layout, "DEVICE_BYTES", device_bytes)
    monkeypatch.setattr(layout, "cross_without_lock", lambda: crossing.cross)
    run = lambda: getattr(made, copy)(range(blocks), torch.zeros(blocks, 16, dtype=torch.uint8)[:, :8])  # noqa: E731
    run()
    buffers, empty = [], torch.empty
    monkeypatch.setattr(torch, "empty", lambda *size, **more: buffers.append(empty(*size, **more)) or buffers[-1])
    run()
    assert [one.nbytes for one in buffers] == [buffer]


@pytest.mark.parametrize("to_device", [True, False])
def test_the_buffer_and_the_ids_lie_on_the_device_and_no_copy_waits(monkeypatch, to_device):
    view, rows = torch.empty(6, 3, device="meta"), torch.empty(2, 3)
    calls = mock.Mock()
    for owner, name in ((torch.Tensor, "copy_"), (torch.Tensor, "index_put_"), (torch, "index_select")):
        monkeypatch.setattr(owner, name, lambda *given, name=name, **more: getattr(calls, name)(*given, **more))
    parts = tables_of([view], [rows[:1]]) if to_device else ([view], [rows[:1]], None)
    crossing.cross(*parts, [0, 1], rows, 2)
    (((target, source), options),) = calls.copy_.call_args_list
    assert (target.is_meta, source.is_meta, options) == (to_device, not to_device, {"non_blocking": True})
    assert (calls.index_put_.call_args.args[1][0] if to_device else calls.index_select.call_args.args[2]).is_meta


@pytest.mark.parametrize("error", [RuntimeError, OSError, AttributeError])
def test_any_failure_of_torchscript_leaves_the_plain_function(monkeypatch, error):
    monkeypatch.setattr(torch.jit, "script", mock.Mock(side_effect=error))
    assert crossing.cross_without_lock.__wrapped__() is crossing.cross


def test_a_torch_that_cannot_run_a_script_as_it_is_written_gets_the_plain_function(monkeypatch):
    monkeypatch.delattr(torch.jit, "optimized_execution")
    assert crossing.cross_without_lock.__wrapped__() is crossing.cross


def test_torchscript_still_works_with_this_python_and_pytorch():
    """Otherwise the other tests would silently check the plain function twice."""
    assert crossing.cross_without_lock() is not crossing.cross


def test_the_script_is_made_once():
    assert crossing.cross_without_lock() is crossing.cross_without_lock()


def test_the_script_runs_without_the_optimizer(monkeypatch):
    modes = []
    monkeypatch.setattr(torch.jit, "script", lambda _: lambda: modes.append(torch._C._get_graph_executor_optimize()))
    crossing.cross_without_lock.__wrapped__()()
    assert (modes, torch._C._get_graph_executor_optimize()) == ([False], True)


def test_a_warning_of_pytorch_reaches_nobody(monkeypatch, recwarn):
    monkeypatch.setattr(torch.jit, "script", lambda _: warnings.warn("use torch.compile", FutureWarning, stacklevel=1))
    assert (crossing.cross_without_lock.__wrapped__() is crossing.cross, recwarn.list) == (False, [])
