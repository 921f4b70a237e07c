"""Writes functions for `compiled.py` with Python's operators and `with` blocks, instead of LLVM's assembly language.

Nothing is computed here: `a + b` appends an instruction to the function, and gives the `Value` that stands for its result.
All values are unsigned integers, or vectors of them. An address is an integer of 64 bits.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from llvmlite import ir

Type = Any
U8, U16, U32, U64 = map(ir.IntType, (8, 16, 32, 64))
_POINTER = ir.PointerType()


def vector(count: int, item: Type) -> Type:
    return ir.VectorType(item, count)


def _operator(instruction: str, *predicate: str) -> Callable[["Value", "Value | int"], "Value"]:
    def emit(self: "Value", other: "Value | int") -> "Value":
        operands = self.raw, self.code.value(other, self.raw.type).raw
        return Value(self.code, getattr(self.code.builder, instruction)(*predicate, *operands))

    return emit


class Value:
    """A number or a vector in the compiled function. A Python number beside it counts for each lane."""

    def __init__(self, code: "Function", raw: Any) -> None:
        self.code, self.raw = code, raw

    __add__, __sub__, __mul__ = _operator("add"), _operator("sub"), _operator("mul")
    __floordiv__, __lshift__, __rshift__ = _operator("udiv"), _operator("shl"), _operator("lshr")
    __and__, __or__, __xor__ = _operator("and_"), _operator("or_"), _operator("xor")
    __lt__, __gt__ = _operator("icmp_unsigned", "<"), _operator("icmp_unsigned", ">")

    def __invert__(self) -> "Value":
        return self ^ -1

    def resized(self, to: Type, *, signed: bool = False) -> "Value":
        """Each lane is cut, or filled up with zeros or with its sign."""
        builder, (old, new) = self.code.builder, (getattr(one, "element", one).width for one in (self.raw.type, to))
        resize = builder.trunc if new < old else builder.sext if signed else builder.zext
        return Value(self.code, resize(self.raw, to))

    def seen_as(self, other: Type) -> "Value":
        """The same bits as another type."""
        return Value(self.code, self.code.builder.bitcast(self.raw, other))

    def repeated(self, count: int) -> "Value":
        """A vector with this number in each lane."""
        one = self.seen_as(vector(1, self.raw.type)).raw
        return Value(self.code, self.code.builder.shuffle_vector(one, one, ir.Constant(vector(count, U32), None)))

    def choose(self, yes: "Value", no: "Value | int") -> "Value":
        """Of a comparison: lane by lane, `yes` where it holds."""
        return Value(self.code, self.code.builder.select(self.raw, yes.raw, self.code.value(no, yes.raw.type).raw))

    def at_most(self, limit: int) -> "Value":
        return (self < limit).choose(self, limit)

    def ones(self) -> "Value":
        """How many bits are set."""
        return Value(self.code, self.code.builder.ctpop(self.raw))


class Variable:
    """A value that may change within a loop."""

    def __init__(self, first: Value) -> None:
        self._code, self._type = first.code, first.raw.type
        with self._code.builder.goto_entry_block():
            self._place = self._code.builder.alloca(self._type)
        self.set(first)

    def get(self) -> Value:
        return Value(self._code, self._code.builder.load(self._place, typ=self._type))

    def set(self, value: Value) -> None:
        self._code.builder.store(value.raw, self._place)


class Function:
    """A function that takes so many integers of 64 bits, and returns one. `str` gives its source."""

    def __init__(self, name: str, arguments: int) -> None:
        self._module = ir.Module()
        function = ir.Function(self._module, ir.FunctionType(U64, [U64] * arguments), name)
        entry, body = function.append_basic_block(), function.append_basic_block()
        ir.IRBuilder(entry).branch(body)
        self.builder = ir.IRBuilder(body)
        self.arguments = [Value(self, one) for one in function.args]

    def __str__(self) -> str:
        return str(self._module)

    def value(self, number: Value | int | Sequence[int], of: Type = U64) -> Value:
        if isinstance(number, Value):
            return number
        is_spread = isinstance(number, int) and isinstance(of, ir.VectorType)
        return Value(self, ir.Constant(of, [number] * of.count if is_spread else number))

    def stack(self, size: int) -> Value:
        """The address of so many private bytes."""
        with self.builder.goto_entry_block():
            place = self.builder.alloca(ir.ArrayType(U8, size))
        place.align = 64
        return Value(self, self.builder.ptrtoint(place, U64))

    def load(self, address: Value, of: Type) -> Value:
        return Value(self, self.builder.load(self._pointer(address), align=1, typ=of))

    def store(self, address: Value, value: Value) -> None:
        self.builder.store(value.raw, self._pointer(address), align=1)

    def copy(self, target: Value, source: Value, size: Value) -> None:
        """The compiler cannot see through this copy, so it never reads `source` again in place of `target`."""
        is_volatile = self.value(1, ir.IntType(1))
        addresses = (Value(self, self._pointer(one)) for one in (target, source))
        self.call("llvm.memcpy.p0.p0.i64", ir.VoidType(), *addresses, size, is_volatile)

    def prefetch(self, address: Value) -> None:
        for_reading, into_all_caches, as_data = (self.value(one, U32) for one in (0, 3, 1))
        pointer = Value(self, self._pointer(address))
        self.call("llvm.prefetch.p0", ir.VoidType(), pointer, for_reading, into_all_caches, as_data)

    def call(self, name: str, result: Type, *arguments: Value) -> Value:
        """Call one of LLVM's built-in functions."""
        signature = ir.FunctionType(result, [one.raw.type for one in arguments])
        function = self._module.globals.get(name) or ir.Function(self._module, signature, name)
        return Value(self, self.builder.call(function, [one.raw for one in arguments]))

    def give(self, result: Value | int) -> None:
        """Return from the function."""
        self.builder.ret(self.value(result).raw)

    @contextmanager
    def when(self, condition: Value) -> Iterator[None]:
        """For rare cases."""
        with self.builder.if_then(condition.raw, likely=False):
            yield

    @contextmanager
    def as_long_as(self, condition: Callable[[], Value]) -> Iterator[None]:
        test, body, after = (self.builder.append_basic_block() for _ in range(3))
        self.builder.branch(test)
        self.builder.position_at_end(test)
        self.builder.cbranch(condition().raw, body, after)
        self.builder.position_at_end(body)
        yield
        self.builder.branch(test)
        self.builder.position_at_end(after)

    @contextmanager
    def each(self, stop: Value, step: int = 1) -> Iterator[Value]:
        """A loop over `range(0, stop, step)`."""
        index = Variable(self.value(0))
        with self.as_long_as(lambda: index.get() < stop):
            yield index.get()
            index.set(index.get() + step)

    def _pointer(self, address: Value) -> Any:
        return self.builder.inttoptr(address.raw, _POINTER)
