"""Compiles the methods of `Cache` with numba, which vLLM needs too.

A table plays the trace about thirty times, which takes Python several minutes for a million requests.
"""

import functools
import inspect
from collections.abc import Callable

from kvledger.ageing import goes_first
from kvledger.sizing.cache import Cache

WORTH_FROM_REQUESTS = 40_000
"""Python plays a shorter trace within the seconds that compiling takes."""


@functools.cache
def compiled_play() -> Callable[[Cache], None]:
    """Returns a faster `Cache.play`. Raises ImportError without numba, and OSError if the host forbids compiled code."""
    import numba  # type: ignore[import-untyped]
    from numba.experimental import jitclass  # type: ignore[import-untyped]
    from numba.extending import register_jitable  # type: ignore[import-untyped]

    register_jitable(goes_first)
    methods: dict[str, object] = dict(inspect.getmembers(Cache, inspect.isfunction))
    methods["__init__"] = lambda _: None

    @functools.cache
    def class_with(*fields: tuple[str, object]) -> type:
        compiled: type = jitclass(type("CompiledCache", (), methods), fields)
        return compiled

    def play(cache: Cache) -> None:
        """The compiled object shares the cache's arrays, so the results arrive in the cache."""
        fields = {
            name: numba.typed.List.empty_list(numba.int64) if isinstance(value, list) else value
            for name, value in vars(cache).items()
        }
        types = [(name, numba.typeof(value)) for name, value in fields.items()]
        compiled = class_with(*types)()
        for name, value in fields.items():
            setattr(compiled, name, value)
        compiled.play()

    return play
