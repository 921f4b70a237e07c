"""All cases. Each module in `fixes/` has a list `CASES`."""

import importlib
import pkgutil

from tests.conformance.past_bugs import fixes

CASES = {
    case.id: case
    for module in pkgutil.iter_modules(fixes.__path__, f"{fixes.__name__}.")
    for case in getattr(importlib.import_module(module.name), "CASES", ())
}
MISSED_WHILE_UNSEEN = {"vllm-49328", "vllm-42694"}
"""The held-out cases that the suite missed at commit 0b25e567, before the author of its scenarios had read them."""
MISSED = {"vllm-42694"}
"""The cases that it misses today."""
