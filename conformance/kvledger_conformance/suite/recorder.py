"""The recorder: it performs actions by name, and keeps the script that replays them and the story that tells them."""

from collections.abc import Callable
from typing import Any

from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.engine.watch import settle
from kvledger_conformance.properties import Impossible, SuiteError, Violation, require
from kvledger_conformance.suite import blame, story, targets
from kvledger_conformance.suite.expectations import Expectations
from kvledger_conformance.suite.hangs import HangError, bounded
from kvledger_conformance.suite.timeline import Watch

HANG_S = 6.0
"""Seconds after which a call into the connector counts as never returning."""
DISTURBANCES = ("hold", "fault", "lose", "evict", "damage", "reset", "new_weights", "silent")
"""Actions after which a hit may be missing."""

Script = list[dict[str, Any]]


class Recorder:
    """One run's script and story. A subclass has a method `do_NAME` for each action."""

    def __init__(self, engine: Engine, target: targets.Target) -> None:
        self.engine = engine
        self.engines: tuple[Engine, ...] = (engine,)
        self.target = target
        self.world = engine.world
        self.script: Script = []
        self.dead = False
        self._story: list[str] = []
        self._watch = Watch(engine)
        engine.note = self.note
        self.expected = Expectations(engine, target.longest_wait_s, binding=bool(target.variants))
        if engine.shape.token_s:
            engine.launched = self.expected.launched

    def do(self, action: str, **arguments: Any) -> None:
        """Perform an action by name. Raises Impossible, Violation, SuiteError."""
        require(not self.dead or action == "finish", "the engine is dead")
        method: Callable[..., None] = getattr(self, "do_" + action)
        self.script.append({"do": action, **arguments})
        shown = ", ".join(f"{k}={v}" for k, v in arguments.items())
        self._story.append(f"{len(self.script):>3}  {action}" + (f"({shown})" if shown else ""))
        before = story.states(self.world)
        try:
            self._guarded(method, arguments)
        except Violation as violation:
            self._tell_transfers(before)
            self.told(violation)
            raise
        except Impossible:
            self.script.pop()
            self._story.pop()
            raise
        if action in DISTURBANCES:
            self.expected.disturb()
        self._tell_transfers(before)

    def told(self, violation: Violation) -> Violation:
        """The violation, with this run's script and story."""
        violation.script, violation.story = list(self.script), self.story(violation)
        violation.shape, violation.timeline = self.engine.shape, self._watch.timeline(violation)
        return violation

    def run(self, script: Script) -> None:
        """Perform the actions of a script; see `do`."""
        for action in script:
            self.do(action["do"], **{k: v for k, v in action.items() if k != "do"})

    def _guarded(self, method: Callable[..., None], arguments: dict[str, Any]) -> None:
        try:
            with bounded(HANG_S, self.engine):
                method(**arguments)
                self._after_action()
        except (Violation, Impossible, SuiteError):
            raise
        except HangError as error:
            where = blame.where(error)
            raise Violation("engine-alive", f"a hook has not returned for {HANG_S:g} s: {where}") from None
        except Exception as error:
            if found := [violation for engine in self.engines for violation in engine.found]:
                raise found[0] from error
            if blame.is_suites(error):
                raise SuiteError(blame.told(error)) from error
            raise Violation("engine-alive", blame.told(error)) from error

    def _after_action(self) -> None:
        settle()
        self.check()

    def check(self) -> None:
        """What must hold at any moment."""
        for engine in self.engines:
            engine.check()

    def note(self, text: str) -> None:
        """A line of the story."""
        self._story.append("       " + text)
        self._watch.look(text)

    def story(self, violation: Violation | None = None) -> str:
        """The run so far, in words."""
        lines = story.folded(self._story)
        if violation is not None:
            lines.append(f"  => {violation}")
        return "\n".join(lines)

    def _tell_transfers(self, before: dict[int, str]) -> None:
        for line in story.changes(self.world, before):
            self.note(line)
