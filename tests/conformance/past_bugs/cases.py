"""All cases. Each module in `fixes/` has a list `CASES`."""

import importlib
import pkgutil
import re
from pathlib import Path

from tests.conformance.past_bugs import fixes

CASES = {
    case.id: case
    for module in pkgutil.iter_modules(fixes.__path__, f"{fixes.__name__}.")
    for case in getattr(importlib.import_module(module.name), "CASES", ())
}
_LISTS = {file.stem: file.read_text() for file in Path(__file__).parent.glob("chosen*.txt")}
CHOSEN = {name: dict(re.findall(r"^(\S+) (held out|open)$", text, re.MULTILINE)) for name, text in _LISTS.items()}
"""For each list, whether each of its cases was held out."""
FIRST_SET = CHOSEN["chosen"]
SECOND_SET = CHOSEN["chosen_one_engine"] | CHOSEN["chosen_two_engines"]
MISSED = {"vllm-42694", "vllm-51362", "vllm-56104", "vllm-59862"}
"""The cases that the suite misses today."""
MISSED_BY_MACHINES = MISSED | {"vllm-18246", "vllm-27719", "vllm-42959", "vllm-46231", "vllm-50297", "vllm-62282"}
"""The cases that the control and the default machines miss without any scenario."""
