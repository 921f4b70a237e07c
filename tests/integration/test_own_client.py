"""A program's own store client may read each key as docs/internals/formats.md describes it."""

import dataclasses
import re
import threading

import pytest

from kvledger.cli.stored import by_namespace
from kvledger_conformance.engine.compat import STATE
from tests.support.live import PROMPT, FaultyConnector, connect_faulty_store, live_engine
from tests.support.processes import wait_until
from tests.support.secret_files import FIRST, write_secrets

KEY = re.compile(r"kvl\d@(?P<space>[^@]+@[0-9a-f]{16})(\.\w+)?@r\d+(of\d+)?@g\d+@([0-9a-f]{2})+")
calls: list[tuple[str, str, list[str]]] = []
"""The thread, the method and the keys."""


class ReadingClient:
    def __init__(self, settings, **named):
        self._inner = connect_faulty_store(settings, **named)

    def __getattr__(self, name):
        method = getattr(self._inner, name)

        def call(*arguments, **named):
            first = arguments[name == "put_near"] if arguments else None
            if isinstance(first, str | list):
                calls.append((threading.current_thread().name, name, [first] if isinstance(first, str) else first))
            return method(*arguments, **named)

        return call


class Connector(FaultyConnector):
    parts = dataclasses.replace(FaultyConnector.parts, connect_store=ReadingClient)


@pytest.mark.parametrize("has_secret", [False, True])
def test_each_key_has_the_documented_form_and_the_engines_namespace(store, folder, tmp_path, has_secret):
    """The engine tests the store, saves, loads, leaves notes, keeps a prefix, and watches the master."""
    calls.clear()
    settings = {
        "disk_dir": str(folder.root),
        "master_http": f"127.0.0.1:{store.metrics_port}",
        "max_kept_bytes": "1MiB",
    }
    if has_secret:
        settings["secret_file"] = write_secrets(tmp_path / "secret", FIRST)
    with live_engine(store, cache_prefix="team", connector=Connector, windows=(None, STATE), **settings) as engine:
        engine.serve_with("a", [*PROMPT, 0], options={"keep": 60})
        assert engine.scheduler.reset_prefix_cache()
        assert engine.serve("b", [*PROMPT, *range(9)]) > 0
        wait_until(lambda: {"put", "get", "remove", "put_empty", "try_room"} <= {name for _, name, _ in calls})
        wait_until(lambda: any(call[:2] == ("kvledger-question", "exists") for call in calls))
    keys = {key for _, _, some in calls for key in some}
    assert [key for key in keys if not KEY.fullmatch(key)] == []
    assert len({KEY.sub(r"\g<space>", key) for key in keys}) == 1
    of_self_tests = [key for thread, _, some in calls if thread == "kvledger-selftest" for key in some]
    assert by_namespace(of_self_tests) == ({}, len(of_self_tests))
