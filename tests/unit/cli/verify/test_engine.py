"""What `kvledger verify` asks of its engine, and what it says if that engine fails."""

import contextlib
import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock

import pytest

from kvledger.cli.verify import command
from kvledger.cli.verify.engine import Engine
from kvledger.cli.verify.prompts import Shape
from kvledger.cli.verify.report import Report
from kvledger.cli.verify.server import Role
from kvledger.cli.verify.stopping import NotChecked
from kvledger.cli.verify.verdict import DISK, MEMORY, Answer

CAUSE = "torch._inductor.exc.InductorError: InvalidCxxCompiler: No working C++ compiler found"
DEAD = "EngineCore encountered an issue. See stack trace (above) for the root cause."
LOG = f"""
(EngineCore pid=2) ERROR 01-02 [core.py:1] Traceback (most recent call last):
(EngineCore pid=2) ERROR 01-02 [core.py:1] {CAUSE}
(APIServer pid=1) ERROR 01-02 [async_llm.py:2] vllm.v1.engine.exceptions.EngineDeadError: {DEAD}
"""


@contextlib.contextmanager
def refusing(status, message):
    """The port of a server that has no metrics, and fails each completion."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(status)
            self.end_headers()
            self.wfile.write(b"data: " * (status == 200) + json.dumps({"error": {"message": message}}).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("status", "message", "said"), [(200, DEAD, CAUSE), (500, DEAD, CAUSE), (400, "too long", "too long")]
)
def test_an_engine_that_is_slow_to_exit_shows_the_cause_from_its_log(tmp_path, status, message, said):
    (tmp_path / "log").write_text(LOG)
    process = mock.Mock(**{"poll.return_value": None, "wait.side_effect": subprocess.TimeoutExpired("vllm", 5)})
    with refusing(status, message) as port, pytest.raises(NotChecked) as raised:
        Engine(process, port, "key", tmp_path / "log", tmp_path / "role").ask([1, 2], 0, load=False, save_tokens=0)
    assert said in str(raised.value)
    assert "stack trace" not in str(raised.value)


@pytest.mark.parametrize("has_draft", [False, True])
def test_the_warm_up_of_each_engine_is_in_no_row_and_saves_nothing(has_draft):
    asked = []

    def ask(prompt, engine, *, load, save_tokens):
        """Each data parallel engine compiles during its first request."""
        seconds = 0.1 if any(number == engine for number, *_ in asked) else 47.0
        asked.append((engine, prompt[0], load, save_tokens))
        counts = {"computed": len(prompt), "from_prefix_cache": 0, "from_store": 0, "from_tiers": {MEMORY: 0, DISK: 0}}
        return Answer(tokens=[1], logprobs=[{1: 0.0}], first_token_s=seconds, held=[], **counts)

    sizes = {"block": 32, "hit_unit": 32, "max_model_len": 999, "step_tokens": 256, "vocabulary": 9999}
    shape = Shape(windows=[], has_state=False, has_draft=has_draft, replay_tokens=0, block_bytes=64, **sizes)
    engine = mock.Mock(Engine, ask=ask, **{"shape.return_value": shape, "faults.return_value": {}})
    report = Report()

    command._try_prompts(engine, mock.Mock(**{"room.return_value": None}), Role(False, 2, "prefix", None), report)

    assert {trial.computed.first_token_s for trial in report.trials} == {0.1}
    warm_ups, checked = asked[:2], asked[2:]
    assert [(number, load, stored) for number, _, load, stored in warm_ups] == [(0, False, 0), (1, False, 0)]
    assert {first for _, first, *_ in warm_ups}.isdisjoint(first for _, first, *_ in checked)
