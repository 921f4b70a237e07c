"""All cases. Each module in `fixes/` has a list `CASES`."""

import importlib
import pkgutil

from tests.conformance.past_bugs import fixes

CASES = {
    case.id: case
    for module in pkgutil.iter_modules(fixes.__path__, f"{fixes.__name__}.")
    for case in getattr(importlib.import_module(module.name), "CASES", ())
}
