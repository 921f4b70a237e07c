"""The measure of vLLM's lines, and the list of what the generated test leaves out."""

import dataclasses
import fnmatch

from vllm.config import CacheConfig, SchedulerConfig

from tests.simulated.generated import draws, share
from tests.simulated.generated.lines import Source, all_lines
from tests.simulated.published.catalog import RECIPES
from tests.support.releases import since

FIELD_OF_FLAG = {"scheduling_policy": "policy"}
DRAWN_WITH_THE_DEPLOYMENT = {"block_size", "cache_dtype"}
DRAWN_WITH_THE_SETUP = {"enable_prefix_caching"}
PROGRAM = '''
class Pool:
    def __init__(self):
        self.free = 1

    def take(self, count):
        """No line."""
        if count and count > self.free:
            return None
        return count
'''


def lines_of(text):
    lines = []
    Source("pool.py", text, lines)
    return lines


def test_only_the_lines_that_run_are_noted():
    lines, executed = [], {}
    names = {"_EXECUTED": executed}
    exec(compile(Source("pool.py", PROGRAM, lines).tree, "pool.py", "exec"), names)
    assert names["Pool"]().take(1) == 1
    assert [line.number for line in lines] == [8, 9, 10]
    assert [lines[index].number for index in executed] == [8, 10]


def test_a_branch_has_only_the_lines_under_its_condition():
    assert [line.conditions for line in lines_of(PROGRAM)] == [(), ("count", "count > self.free"), ()]


def test_an_added_or_changed_line_is_new_and_a_moved_line_is_not():
    known = share.as_known(lines_of(PROGRAM))
    release = PROGRAM.replace('"""No line."""', "count += 1\n").replace("count > self", "count >= self")
    new = share.new_lines(lines_of(release), known)
    assert [line.text for line in new] == ["count += 1", "if count and count >= self.free:"]


@since(36)
def test_all_that_is_left_out_exists():
    functions = {line.function for line in all_lines()}
    conditions = {condition for line in all_lines() for condition in line.conditions}
    assert [pattern for pattern in share.FUNCTIONS if not fnmatch.filter(functions, pattern)] == []
    assert share.BRANCHES - conditions == set()


@since(36)
def test_each_field_of_the_scheduler_and_the_cache_is_drawn_or_has_a_reason():
    fields = {field.name for config in (SchedulerConfig, CacheConfig) for field in dataclasses.fields(config)}
    drawn = {FIELD_OF_FLAG.get(flag, flag) for recipe in RECIPES for flag in draws.flag_choices(recipe)}
    listed = {name for entry in share.LEFT_OUT["fields"] for name in entry["names"].split()}
    assert fields - drawn - DRAWN_WITH_THE_DEPLOYMENT - DRAWN_WITH_THE_SETUP == listed, (
        "draw the field in draws.py, or list it in left_out.toml"
    )
