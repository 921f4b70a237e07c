"""Compiles the methods of `Cache` and `WriteBackStore` with numba, which vLLM needs too.

A table plays the trace about thirty times for each write policy, which takes Python several minutes for a million requests.
"""

import functools
import inspect

from kvledger.ageing import goes_first
from kvledger.analysis.sizing.cache import Cache
from kvledger.analysis.sizing.fleet import Play
from kvledger.analysis.sizing.write_back import WriteBackStore
from kvledger.margin import faded, margin

WORTH_FROM_REQUESTS = 40_000
"""Python plays a shorter trace within the seconds that compiling takes."""


@functools.cache
def compiled_play() -> Play:
    """Returns a faster `play_in_python`. Raises ImportError without numba, and OSError if the host forbids compiled code."""
    import numba  # type: ignore[import-untyped]
    from numba.experimental import jitclass  # type: ignore[import-untyped]
    from numba.extending import register_jitable  # type: ignore[import-untyped]

    for rule in (goes_first, faded, margin):
        register_jitable(rule)

    @functools.cache
    def class_with(original: type, *fields: tuple[str, object]) -> type:
        methods: dict[str, object] = dict(inspect.getmembers(original, inspect.isfunction))
        methods["__init__"] = lambda _: None
        # From Python 3.13 on, numba expects what only a `class` statement adds.
        for name in {"__firstlineno__", "__static_attributes__"} & vars(original).keys():
            methods[name] = vars(original)[name]
        compiled: type = jitclass(type(f"Compiled{original.__name__}", (), methods), fields)
        return compiled

    def play(cache: Cache | WriteBackStore) -> None:
        """The compiled object shares the cache's arrays, so the results arrive in the cache."""
        fields = {
            name: numba.typed.List.empty_list(numba.int64) if isinstance(value, list) else value
            for name, value in vars(cache).items()
        }
        types = [(name, numba.typeof(value)) for name, value in fields.items()]
        original: type = type(cache)
        compiled = class_with(original, *types)()
        for name, value in fields.items():
            setattr(compiled, name, value)
        compiled.play()

    return play
