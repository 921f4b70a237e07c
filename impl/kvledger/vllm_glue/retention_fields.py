"""The setting `retention_fields`: turns OpenAI's `prompt_cache_retention` and Anthropic's `cache_control` into request options.

vLLM accepts both fields, and passes neither on to the engine. So a middleware of its HTTP server writes the options into
the body's `kv_transfer_params`.
"""

import json
import logging
import threading
from collections.abc import Awaitable, Callable, Iterator, MutableMapping
from typing import Any

from kvledger.errors import SetupError
from kvledger.vllm_glue.front_end import add_middleware

logger = logging.getLogger(__name__)

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

PATHS = (
    "/v1/completions",
    "/v1/chat/completions",
    "/v1/chat/completions/batch",
    "/v1/responses",
    "/v1/messages",
    "/invocations",
)
"""A server's `--root-path` may stand before each."""
FIELD = "prompt_cache_retention"
IN_MEMORY, LONG = ("in_memory", "in-memory"), "24h"
_IGNORED = "kvledger: retention_fields has no effect, so a request for in_memory may reach a disk: %s"

_has_plugin = threading.Event()


def install() -> None:
    """Call this in the front end's process, before vLLM builds its server. Raises SetupError."""
    from vllm import envs

    if envs.VLLM_USE_RUST_FRONTEND:
        remedy = "vLLM's Rust front end would ignore these fields; set VLLM_USE_RUST_FRONTEND=0, or remove the setting"
        raise SetupError(field="retention_fields", value=True, remedy=remedy)
    if not add_middleware(RetentionFields):
        logger.warning(_IGNORED, "this program is not vLLM's HTTP server; let it pass the options disk and keep itself")


def note_plugin() -> None:
    _has_plugin.set()


def warn_without_plugin() -> None:
    """For an engine with the setting. Only kvledger's plugin calls `install`."""
    if not _has_plugin.is_set():
        logger.warning(_IGNORED, "vLLM has not loaded kvledger's plugin; install kvledger, and name it in VLLM_PLUGINS")


class RefusedError(Exception):
    """The request may want to stay off the disk, and the engine would not hear of that."""


def translated(raw: bytes) -> bytes:
    """The body with the options that its fields ask for. vLLM judges a body that is invalid. Raises RefusedError."""
    try:
        body = json.loads(raw)
    except (ValueError, RecursionError):
        return raw
    if not isinstance(body, dict):
        return raw
    retention = body.get(FIELD)
    if retention not in (None, *IN_MEMORY, LONG):
        raise RefusedError(f"{FIELD} has an unknown value; use in_memory or {LONG}")
    params = {} if body.get("kv_transfer_params") is None else body["kv_transfer_params"]
    given = params.get("kvledger", {}) if isinstance(params, dict) else None
    keep = LONG if retention == LONG else max(_marked_seconds(body), default=0)
    if not isinstance(given, dict):  # vLLM refuses such parameters, and the engine saves nothing with such options
        _check_options_arrive(body, in_memory=retention in IN_MEMORY)
        return raw
    options = ({"keep": keep} if keep else {}) | given | ({"disk": False} if retention in IN_MEMORY else {})
    _check_options_arrive(body, in_memory=options.get("disk") is False)
    if options.keys() == given.keys() and retention not in IN_MEMORY:
        return raw
    try:
        return json.dumps(body | {"kv_transfer_params": params | {"kvledger": options}}).encode()
    except RecursionError:
        raise RefusedError("the body is nested too deeply") from None


def _check_options_arrive(body: dict[str, Any], *, in_memory: bool) -> None:
    if in_memory and body.get("use_beam_search"):
        raise RefusedError("vLLM cannot keep the KV of a beam search in memory only; remove use_beam_search")


def _marked_seconds(body: dict[str, Any]) -> Iterator[int]:
    """The time of each `cache_control`. A tool's schema or arguments may have that word, too, and are not searched."""
    left = [body, *(body.get(name) for name in ("system", "messages", "input", "tools"))]
    while left:
        part = left.pop()
        if isinstance(part, list):
            left += part
        elif isinstance(part, dict):
            left.append(part.get("content"))
            if isinstance(mark := part.get("cache_control"), dict):
                yield 3600 if mark.get("ttl") == "1h" else 300


class RetentionFields:
    """An ASGI middleware. It reads a request's whole body, as vLLM does, and leaves the response alone."""

    def __init__(self, app: Callable[[Message, Receive, Send], Awaitable[None]]) -> None:
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST" or not scope["path"].endswith(PATHS):
            return await self._app(scope, receive, send)
        raw = await _read_body(receive)
        if raw is None:
            return None
        try:
            body = translated(raw)
        except RefusedError as error:
            return await _refuse(send, str(error))
        if body is not raw:
            others = [one for one in scope["headers"] if one[0] not in (b"content-length", b"transfer-encoding")]
            scope["headers"] = [*others, (b"content-length", b"%d" % len(body))]
        unread: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]
        del raw, body  # this call lasts as long as the response

        async def receive_again() -> Message:
            return unread.pop() if unread else await receive()  # vLLM goes on listening for a disconnect

        return await self._app(scope, receive_again, send)


async def _read_body(receive: Receive) -> bytes | None:
    """None if the client has gone."""
    chunks = []
    while (message := await receive())["type"] == "http.request":
        chunks.append(message.get("body", b""))
        if not message.get("more_body"):
            return b"".join(chunks)
    return None


async def _refuse(send: Send, why: str) -> None:
    """The clients of both OpenAI and Anthropic understand this form."""
    error = {"type": "invalid_request_error", "message": why, "param": FIELD, "code": 400}
    body = json.dumps({"type": "error", "error": error}).encode()
    headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": 400, "headers": headers})
    await send({"type": "http.response.body", "body": body})
