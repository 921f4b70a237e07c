"""An operator follows docs/guides/customers.md, and types its commands into a shell. Only the model and the port differ."""

import json
import re
import subprocess
import sys
import textwrap
import time
from itertools import islice
from pathlib import Path

import pytest

from harness.serving import NAME, free_port, running
from kvledger.expiry import periods
from kvledger.labels import Label, customer_of
from tests.support.limits import HANG_S
from tests.support.printed import ROOT
from tests.support.processes import environment as with_variables
from tests.support.processes import wait_until
from tests.support.programs import program
from tests.support.tiny_servers import FLAGS, VARIABLES, TinyModel

pytestmark = [pytest.mark.short, pytest.mark.usefixtures("forked_engines")]

PAGE = (ROOT / "docs/guides/customers.md").read_text(encoding="utf-8")
BLOCKS = [textwrap.dedent(block) for block in re.findall(r"(?:^    .*\n)+", PAGE, re.MULTILINE)]
DOCUMENT = "The terms of this contract hold for one year. " * 30
BLOCK_TOKENS, DAY_S = 32, 86_400


def has_hours_left(salt):
    """Otherwise this customer's period could end during the test."""
    now = time.time()
    return periods.end_of_period(periods.dated(Label(customer_of(salt)), now, DAY_S)) > now + 2 * 3600


def test_the_commands_of_the_guide_warm_bill_and_erase_a_customer(environment, tmp_path):
    program("curl")
    start, make_salt, warm, bill, show, erase, sweep = BLOCKS
    *exports, serve = start.splitlines()
    model, port = TinyModel.make("llama", tmp_path), free_port()
    variables = environment | VARIABLES | {"DOCUMENT": DOCUMENT, "COLUMNS": "200", "no_proxy": "127.0.0.1"}
    variables |= {"KVLEDGER_GLOBAL_SEGMENT_SIZE": "64MiB"}
    variables |= {"KVLEDGER_DECLINE_SLOW_LOADS": "false"}  # a tiny model computes faster than it loads

    def script(text):
        lines = [f"PATH={Path(sys.executable).parent}:$PATH", f"HOME={tmp_path}", "set -e", *exports, text]
        return ["bash", "-c", "\n".join(lines).replace(":8000", f":{port}").replace('"MODEL"', f'"{NAME}"')]

    def typed(text, salt=""):
        env = with_variables(**variables, SALT=salt)
        done = subprocess.run(script(text), env=env, capture_output=True, text=True, timeout=HANG_S, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def cached_tokens(salt):
        served.await_idle()
        served.forget()
        return json.loads(typed(bill, salt))["usage"]["prompt_tokens_details"]["cached_tokens"]

    def files():
        return len(list(tmp_path.glob(".cache/kvledger-disk/*/??/*")))

    flags = f"{model.folder} --dtype={model.dtype} --host=127.0.0.1 --port={port} {' '.join(FLAGS[:-1])}"
    with running(script("exec " + serve.replace("MODEL", flags)), port, tmp_path / "log", **variables) as served:
        salts = (typed(make_salt + 'printf %s "$SALT"') for _ in range(100))
        leaves, stays = islice(filter(has_hours_left, salts), 2)
        receipts = [json.loads(typed(warm, salt))["kv_transfer_params"]["kvledger_receipt"] for salt in (leaves, stays)]
        for receipt in receipts:
            whole = receipt["accepted_tokens"]
            assert receipt["tokens"] - BLOCK_TOKENS <= whole == receipt["kept_tokens"]
            assert receipt["kept_s"] == 3600 < receipt["expires_in_s"] < DAY_S
        assert cached_tokens(leaves) == whole
        blocks = whole // BLOCK_TOKENS
        wait_until(lambda: files() == 2 * blocks)
        assert len(re.findall(rf"[0-9a-f]{{16}}\W+{blocks} ", typed(show, leaves))) == 3

        in_memory = {"cache_salt": stays, "prompt_cache_retention": "in_memory"}
        for expected in (0, BLOCK_TOKENS * 2):
            usage = json.loads(served.call("/v1/completions", {"model": NAME, "prompt": [7] * 65} | in_memory))["usage"]
            assert (usage["prompt_tokens_details"] or {}).get("cached_tokens", 0) == expected
            served.await_idle()
            served.forget()

        assert "0 files removed" in typed(sweep)
        assert f"{blocks} files removed" in typed(erase, leaves)
        assert files() == blocks
        assert (cached_tokens(leaves), cached_tokens(stays)) == (0, whole)
        assert leaves not in served.log.read_text() + served.call("/metrics")
