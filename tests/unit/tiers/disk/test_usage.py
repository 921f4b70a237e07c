"""The file `usage`, against its description in docs/internals/formats.md."""

import struct

import pytest

from kvledger.tiers.disk.usage import OWN_BYTES, Usage, cost

NUMBERS = list(range(1, 518))
USAGE = Usage(1, 2, NUMBERS[2:258], NUMBERS[258:514], written=515, oldest_ms=516, evicted_after_ms=517)


def packed(numbers):
    return struct.pack(f"<{len(numbers)}q", *numbers)


@pytest.fixture
def read(tmp_path):
    def run(numbers=()):
        (tmp_path / "usage").write_bytes(packed(numbers))
        with (tmp_path / "usage").open("rb") as file:
            return Usage.read(file.fileno())

    return run


def test_reader_and_writer_follow_the_format_and_leave_a_later_releases_numbers_alone(read, tmp_path):
    assert read([*NUMBERS, -1]) == USAGE
    (path := tmp_path / "usage").write_bytes(packed([0] * 517 + [-1]))
    with path.open("r+b") as file:
        USAGE.write(file.fileno())
    assert path.read_bytes() == packed([*NUMBERS, -1])


def test_the_numbers_that_an_earlier_release_lacks_are_0(read):
    assert read(NUMBERS[:514]) == Usage(1, 2, USAGE.sizes, USAGE.files, 0, 0, 0)


@pytest.mark.parametrize(
    ("place", "last_right", "wrong"), [(0, 0, -1), (516, 0, -1), (1, 255, 256), (5, 1 << 62, (1 << 62) + 1)]
)
def test_a_damaged_file_counts_as_a_new_file(read, place, last_right, wrong):
    usages = [read([*NUMBERS[:place], number, *NUMBERS[place + 1 :]]) for number in (last_right, wrong)]
    assert [usage == read() for usage in usages] == [False, True]


def test_a_file_takes_whole_pages_and_its_name():
    assert [cost(size) - 256 for size in (0, 1, 4096, 4097)] == [0, 4096, 4096, 8192]


def test_a_file_that_nobody_has_counted_takes_no_counter_below_0(read):
    usage = read()
    usage.count([(3, 1), (3, 5000), (4, 1)], 1)
    usage.count([(3, 1), (4, 5000), (4, 1)], -1)
    assert (usage.files[3:5], usage.used) == ([1, 0], OWN_BYTES + cost(5000))


def test_looks_take_turns_and_see_no_subfolder_twice(read):
    usage = read()
    usage.next_look, usage.files = 254, [2] * 256
    assert [usage.take_look(least) for least in (5, 4, 9999)] == [[254, 255, 0], [1, 2], [*range(3, 256), 0, 1, 2]]
