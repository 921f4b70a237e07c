"""The loop that copies and sums, against the xxhash library and against PyTorch's copies."""

import platform
import random
import threading

import numpy as np
import pytest
import torch
from xxhash import xxh3_64_intdigest as xxh3

from kvledger.worker.memory import copy_loop, one_pass
from kvledger.worker.memory.checksum import KeyedChecksum
from kvledger.worker.memory.copy_loop import CopyLoop, Runs, Unusable, compiled_loop
from kvledger.worker.memory.head_layouts import HeadsByLayer, HeadsFirst
from kvledger.worker.memory.layout import CacheLayout, layer_layout
from kvledger.worker.memory.one_pass import Objects, OnePass
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.objects import ObjectGroup
from tests.support.processes import python

BLOCKS, MARGIN = 6, 256


def noise(size, seed):
    return torch.from_numpy(np.random.default_rng(seed).integers(1, 256, size, np.uint8)).clone()


@pytest.mark.parametrize("features", [None, ""], ids=["this processor", "the plainest processor"])
def test_sums_and_bytes_are_right_for_any_runs_and_nothing_else_is_written(features):
    loop = CopyLoop(features)
    for seed in range(300):
        draw = random.Random(seed)
        run, parts, count = 64 * draw.choice([1, 2, 3, 15, 16, 17, 64]), draw.randint(1, 3), draw.randint(0, 3)
        runs = draw.randint(-(-256 // run), 20)
        size = parts * runs * (run + 16)
        source, target = noise(3 * size + MARGIN, seed).numpy(), noise(3 * size + MARGIN, seed + 1).numpy()
        read, written = (np.array(draw.sample(range(0, size, run + 16), parts * runs)) for _ in range(2))
        read, written = (
            read.reshape(parts, runs) + draw.randrange(64),
            written.reshape(parts, runs) + 16 * draw.randrange(4),
        )
        seeds = np.array([draw.choice([0, 2**64 - 1, draw.getrandbits(64)]) for _ in range(count * parts)], np.uint64)
        seeds, ids, wanted = seeds.reshape(count, parts), np.arange(count)[:, None], target.copy()
        sums = loop.copy(
            Runs(read, 1, run),
            source.ctypes.data + ids * size,
            Runs(target.ctypes.data + written, size, run),
            ids,
            seeds,
        )
        for (index, part), found in np.ndenumerate(sums):
            data = source[index * size + read[part][:, None] + np.arange(run)]
            wanted[index * size + written[part][:, None] + np.arange(run)] = data
            assert found == xxh3(data.tobytes(), int(seeds[index, part])), seed
        assert np.array_equal(target, wanted), seed


@pytest.mark.parametrize(
    ("target", "base"),
    [(Runs(np.array([[8]]), 1, 256), 0), (Runs(np.array([[0]]), 1, 256), 8), (Runs(np.array([[0]]), 264, 256), 1)],
)
def test_a_target_that_is_not_aligned_is_refused(target, base):
    with pytest.raises(ValueError, match="not aligned"):
        compiled_loop().copy(target, np.array([[0]]), target, np.array([[base]]), np.zeros((1, 1), np.uint64))


@pytest.mark.parametrize(("machine", "instruction"), [("aarch64", "stnp"), ("x86_64", "movnt")])
def test_the_loop_compiles_for_other_processors(machine, instruction):
    from llvmlite import binding as llvm

    llvm.initialize_all_targets()
    llvm.initialize_all_asmprinters()
    module = llvm.parse_assembly(copy_loop.source_text(machine), llvm.create_context())
    module.verify()
    target = llvm.Target.from_triple(f"{machine}-unknown-linux-gnu").create_target_machine()
    assert instruction in target.emit_assembly(module)


@pytest.mark.parametrize(("old", "new", "why"), [("%h0, 37", "%h0, 36", "differ"), ("ret void", "nonsense", "compile")])
def test_a_loop_that_is_wrong_here_is_not_used(monkeypatch, old, new, why):
    text = copy_loop.source_text(platform.machine())
    monkeypatch.setattr(copy_loop, "source_text", lambda _, **_options: text.replace(old, new))
    monkeypatch.setattr(one_pass, "compiled_loop", compiled_loop.__wrapped__)
    assert why in OnePass.of(Cache(0).layout).why


WITHOUT_EXECUTABLE_MEMORY = """
import ctypes
from kvledger.worker.memory.copy_loop import compiled_loop
PR_SET_MDWE, REFUSE_EXEC_GAIN = 65, 1
print(compiled_loop() if ctypes.CDLL(None).prctl(PR_SET_MDWE, REFUSE_EXEC_GAIN, 0, 0, 0) == 0 else "no such rule")
"""


def test_the_loop_is_not_used_on_a_host_that_forbids_executable_memory():
    """The rule is that of systemd's MemoryDenyWriteExecute=yes."""
    ran = python("-c", WITHOUT_EXECUTABLE_MEMORY)
    if "no such rule" in ran.stdout:
        pytest.skip("needs PR_SET_MDWE (Linux 6.3)")
    assert ran.returncode == 0, ran.stderr
    assert "cannot allocate executable memory" in ran.stdout


class Cache:
    """A drawn KV cache within a larger allocation. Equal seeds give equal layouts."""

    def __init__(self, seed, content_seed=0):
        draw = random.Random(seed)
        kind, self.parts = draw.choice([CacheLayout, HeadsFirst, HeadsByLayer]), draw.choice([1, 2, 4])
        dtype = draw.choice([torch.float8_e4m3fn, torch.bfloat16, torch.float32])
        layers, heads, kernel_blocks = draw.randint(1, 3), self.parts * draw.choice([1, 2]), draw.choice([1, 2])
        sizes = {
            "L": layers,
            "B": BLOCKS * kernel_blocks,
            "H": heads,
            "N": draw.choice([4, 16]),
            "C": draw.choice([64, 192]),
        }
        order = draw.choice(["LBHN", "BLHN", *([] if kind is HeadsByLayer else ["LBNH", "BLNH", "LHBN"])]) + "C"
        size, skip = int(np.prod([*sizes.values()])), MARGIN + 16 * draw.randrange(4)
        self.memory = noise(size + 2 * MARGIN + 64, content_seed)
        cache = self.memory[skip : skip + size].view(*map(sizes.get, order)).permute(*map(order.index, "LBHNC"))
        laid_out = [layer_layout(f"l{i}", layer, BLOCKS) for i, layer in enumerate(cache.view(dtype))]
        self.layout = kind(laid_out) if kind is CacheLayout else kind(laid_out, self.parts)
        self.checksum = ObjectGroup([], self.layout, KeyedChecksum(range(3, 3 + self.layout.parts))).checksum
        self.size = self.layout.object_bytes + self.checksum.trailer_bytes

    def slot(self, count):
        """Rows that are longer than an object, as in a model with two cache groups."""
        rows = noise(count * (self.size + 48), 7).view(count, -1)
        return Slot(0, rows.data_ptr(), rows, rows.shape[1])

    def objects_by_pytorch(self, blocks, keys):
        slot = self.slot(len(blocks))
        self.layout.gather(blocks, slot.rows[:, : self.layout.object_bytes])
        self.checksum.write(slot.rows[:, : self.size], keys)
        return slot

    def objects_in(self, slot):
        addresses = [slot.pointer(row)[0] for row in range(len(slot.rows))]
        return Objects.at(addresses, self.layout.object_bytes, self.checksum.trailer_bytes)


KEYS = ["a", "b", "c"]


@pytest.mark.parametrize("seed", range(60))
def test_objects_and_blocks_are_those_of_the_other_path_and_a_wrong_block_is_cleared(seed):
    writer, reader, wanted, draw = Cache(seed), Cache(seed, 1), Cache(seed, 1), random.Random(seed)
    sources, targets = draw.sample(range(BLOCKS), 3), draw.sample(range(BLOCKS), 3)
    slot, by_pytorch = writer.slot(3), writer.objects_by_pytorch(sources, KEYS)
    OnePass.of(writer.layout).save(sources, slot, writer.checksum, KEYS)
    assert slot.rows.equal(by_pytorch.rows)
    slot.rows[:, writer.layout.object_bytes : writer.size] = 0
    OnePass.of(writer.layout).sign(slot, writer.checksum, KEYS)
    assert slot.rows.equal(by_pytorch.rows)

    bad, kv_bytes = draw.randrange(3), reader.layout.object_bytes
    slot.rows[bad, draw.choice([draw.randrange(kv_bytes), draw.randrange(kv_bytes, reader.size)])] ^= 1
    right, loop = [row != bad for row in range(3)], OnePass.of(reader.layout)
    assert loop.load(reader.objects_in(slot), targets, reader.checksum, KEYS, settled=bool(seed % 2)) == right
    assert loop.check(reader.objects_in(slot), reader.checksum, KEYS, settled=bool(seed % 2)) == right
    by_pytorch.rows[bad] = 0
    wanted.layout.scatter(targets, by_pytorch.rows[:, :kv_bytes])
    assert reader.memory.equal(wanted.memory)

    rows, wanted_rows = reader.slot(4), reader.slot(4).rows
    assert loop.load_rows(reader.objects_in(slot), rows.addresses[:3], reader.checksum, KEYS, settled=False) == right
    wanted_rows[:3, :kv_bytes] = slot.rows[:, :kv_bytes]
    assert rows.rows.equal(wanted_rows)


@pytest.mark.parametrize(("keys", "settled", "right"), [(KEYS, True, True), (KEYS, False, False), ("xyz", True, False)])
def test_the_tag_of_a_direct_transfer_is_enough_only_after_a_get(keys, settled, right):
    cache = Cache(1)
    slot = cache.objects_by_pytorch([0, 1, 2], KEYS)
    cache.checksum.write(slot.rows[:, cache.layout.object_bytes : cache.size], keys)
    loaded = OnePass.of(cache.layout).load(cache.objects_in(slot), [3, 4, 5], cache.checksum, KEYS, settled=settled)
    assert loaded == [right] * 3


@pytest.mark.parametrize("block", [-1, BLOCKS])
def test_a_block_outside_the_pool_is_refused(block):
    cache = Cache(2)
    loop, slot, before = OnePass.of(cache.layout), cache.objects_by_pytorch([0], ["a"]), cache.memory.clone()
    with pytest.raises(IndexError):
        loop.load(cache.objects_in(slot), [block], cache.checksum, ["a"], settled=True)
    with pytest.raises(IndexError):
        loop.save([0, 1], slot, cache.checksum, ["a", "b"])
    assert cache.memory.equal(before)


@pytest.mark.parametrize(("content", "why"), [(96, "pieces of 32 bytes"), (192, "too small")])
def test_a_layout_that_the_loop_does_not_fit_says_why(content, why):
    made = OnePass.of(CacheLayout.from_tensors({"layer": torch.zeros(BLOCKS, content, dtype=torch.uint8)}, BLOCKS))
    assert isinstance(made, Unusable)
    assert why in made.why


def test_no_load_passes_with_wrong_bytes_while_another_thread_rewrites_the_source():
    layout = CacheLayout.from_tensors({"layer": noise(2 << 18, 0).view(2, -1)}, 2)
    loop, checksum, cache = OnePass.of(layout), KeyedChecksum(range(1)), layout.layers[0].tensor
    rows = torch.zeros(1, layout.object_bytes + 16, dtype=torch.uint8)
    loop.save([0], Slot(0, rows.data_ptr(), rows, rows.shape[1]), checksum, ["a"])
    objects, done = Objects.at([rows.data_ptr()], layout.object_bytes, 16), threading.Event()
    some = rows.numpy()[0, 4096:8192]

    def rewrite():
        while not done.wait(1e-5):
            np.invert(some, out=some)

    writer, passed = threading.Thread(target=rewrite), []
    writer.start()
    try:
        while min(passed.count(True), passed.count(False)) < 200 and len(passed) < 100_000:
            passed += loop.load(objects, [1], checksum, ["a"], settled=False)
            assert np.array_equal(cache[1], cache[0]) if passed[-1] else not cache[1].numpy().any()
    finally:
        done.set()
        writer.join()
    assert {True, False} == set(passed)
