"""One past bug of a connector: how to get the connector with the bug, and with its fix."""

import dataclasses
import inspect
import sys
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Case:
    """A merged fix, and how to undo it in memory.

    A module of cases imports neither vLLM nor a connector at its top, because cases need different environments.
    """

    id: str
    """The project and the number of the pull request, such as vllm-46278."""
    connector: str
    bug: str
    """One sentence."""
    vllm: str
    """The release of vLLM to run on."""
    target: Callable[[], Any]
    """Returns the `Target`."""
    confirm: Callable[[Any], bool]
    """Whether a target shows the bug. It is written for this bug, and uses none of the suite's scenarios."""
    take_back: Callable[[Any], None]
    """Gets the `Setup` of each engine."""
    requirements: tuple[str, ...] = ()
    """What both sides need besides. pip installs it without its dependencies."""
    held_out: bool = False

    def side(self, *, fixed: bool) -> Any:
        """The target with the fix, or with the bug."""
        base = self.target()
        if fixed:
            return base

        def prepare(setup):
            extra = base.prepare(setup)
            self.take_back(setup)
            return extra

        return dataclasses.replace(base, prepare=prepare)


def rewrite(setup: Any, owner: Any, name: str, old: str, new: str) -> None:
    """Replace a few words in the source of a method or function, for the life of one engine."""
    function = inspect.unwrap(getattr(owner, name))
    source = textwrap.dedent(inspect.getsource(function))
    if source.count(old) != 1:
        raise ValueError(f"{name} has {old!r} {source.count(old)} times; adapt the case to this release")
    module, made = sys.modules[function.__module__], {}
    exec(compile(source.replace(old, new), module.__file__, "exec"), vars(module), made)
    setup.patch(owner, name, made[name])
