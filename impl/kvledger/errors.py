"""Every exception that kvledger raises on purpose. What may live here: exception classes, and what their messages need."""

import re

__all__ = [
    "ConfigError",
    "KvledgerError",
    "NotATraceError",
    "ProtocolError",
    "SetupError",
    "StoreError",
    "StuckCopyError",
    "UnsupportedError",
]

# Up to the last "@", because a password may contain any character.
_PASSWORD = re.compile(r"(?<=://).*(?=@)", re.DOTALL)


def without_password(address: object) -> str:
    """An address as a message shows it. A master's locator may carry a password: `redis://:PASSWORD@HOST`."""
    return _PASSWORD.sub("…", str(address))


class KvledgerError(Exception):
    """The base of them all."""


class ProtocolError(KvledgerError):
    """A rule of the protocol was broken; nothing was changed. Never expected; always a bug in the caller or here."""

    def __init__(
        self,
        message: str,
        *,
        job_id: int | None = None,
        rank: int | None = None,
        action: str | None = None,
    ) -> None:
        self.job_id = job_id
        self.rank = rank
        self.action = action
        named = (("action", action), ("job", job_id), ("rank", rank))
        where = ", ".join(f"{name} {value}" for name, value in named if value is not None)
        super().__init__(f"{message} ({where})" if where else message)


class ConfigError(KvledgerError):
    """A setting cannot be used. Names the field, its value, where it came from and what to do."""

    _SUBJECT = "kvledger setting"

    def __init__(self, field: str, value: object, remedy: str, source: str | None = None) -> None:
        self.field = field
        self.value = value
        self.remedy = remedy
        self.source = source
        origin = f" (from {source})" if source else ""
        super().__init__(f"{self._SUBJECT} {field} = {without_password(repr(value))}{origin}: {remedy}")

    def __reduce__(self) -> tuple[type["ConfigError"], tuple[object, ...]]:
        return type(self), (self.field, self.value, self.remedy, self.source)


class SetupError(ConfigError):
    """The field is none of kvledger's settings, but an option of vLLM, a variable, a release or a part of the model."""

    _SUBJECT = "kvledger cannot work with"


class UnsupportedError(SetupError):
    """vLLM can serve with this set-up, but kvledger cannot store its KV. A starting engine then serves without the store."""


class StoreError(KvledgerError):
    """Mooncake, or the local store, refused an operation. Names the operation, the code if any, and what to do."""

    def __init__(self, operation: str, code: int | None, remedy: str) -> None:
        self.operation = operation
        self.code = code
        self.remedy = remedy
        shown = "" if code is None else f" (Mooncake code {code})"
        super().__init__(f"Mooncake {operation} failed{shown}: {remedy}")

    def __reduce__(self) -> tuple[type["StoreError"], tuple[object, ...]]:
        return type(self), (self.operation, self.code, self.remedy)


class NotATraceError(KvledgerError):
    """A file is neither an event trace of an engine nor a timeline. Names the file, and what is wrong with it."""

    def __init__(self, path: object, what: str) -> None:
        self.path = path
        self.what = what
        super().__init__(f"{path}: {what}")

    def __reduce__(self) -> tuple[type["NotATraceError"], tuple[object, ...]]:
        return type(self), (self.path, self.what)


class StuckCopyError(KvledgerError):
    """Nothing raises this. docs/api.md promises the name, so a program may import it, and catch it."""
