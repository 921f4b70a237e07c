"""The demo's judges: each of them can say no."""

import gzip
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from demo import report
from harness.audit import Expected, Findings, Revealed, audit, relative_error
from harness.driver import Driver
from harness.plan import Plan
from harness.prompts import conversations
from kvledger.secret import Secret
from tests.support.ciphers import encrypted_bytes, name_of
from tests.support.secret_files import FIRST, write_secrets

VALUES = np.linspace(-2.0, 2.0, 64, dtype=np.float32)
HASH = "ab" * 32
KEY = f"kvl1@0123456789abcdef@r0@g0@{HASH}"


@pytest.fixture
def expected(tmp_path: Path) -> Expected:
    (tmp_path / "kv_rank0_group0.bin").write_bytes((VALUES * 7).tobytes() + VALUES.tobytes())
    parts = [(2, "float32", VALUES.nbytes // 2), (2, "float32", VALUES.nbytes // 2)]
    return Expected(tmp_path, {"groups": [{"slots": {"cd" * 32: 0, HASH: 1}, "parts": [parts]}]})


def look(expected: Expected, data: bytes, key: str = KEY) -> Findings:
    return audit([key], lambda _: data, expected)


def test_last_bits_may_differ(expected: Expected) -> None:
    findings = look(expected, (VALUES * np.float32(1 + 1e-6)).tobytes())
    assert (findings.poisoned, findings.bit_identical) == (0, 0)
    assert 0 < findings.max_error < 1e-5


def test_encrypted_objects_are_audited_and_a_plain_one_among_them_is_blamed(expected: Expected, tmp_path: Path) -> None:
    secret, key = Secret(FIRST), KEY.replace("kvl1", "kvl0")

    def look_at(name: str, data: bytes) -> Findings:
        revealed = Revealed(write_secrets(tmp_path / "secret", FIRST), expected, lambda asked: data * (asked == name))
        return audit(revealed.keys([name]), revealed.get, expected)

    right, wrong = (encrypted_bytes(secret, key, values.tobytes()) for values in (VALUES, -VALUES))
    assert look_at(name_of(secret, key), right).bit_identical == 1
    assert look_at(name_of(secret, key), wrong).wrong == {"wrong bytes": 1}
    assert look_at(name_of(secret, key.replace("ab", "ef")), right).wrong == {"unknown key": 1}
    assert look_at(key, VALUES.tobytes()).wrong == {"unreadable": 1}


def test_an_object_that_is_shared_by_heads_has_one_head_after_the_other(expected: Expected) -> None:
    by_layer = VALUES.reshape(2, 2, -1)
    key, right = KEY.replace("@r0@", "@r0of1@"), by_layer.transpose(1, 0, 2).tobytes()
    assert look(expected, right, key).bit_identical == 1
    assert look(expected, VALUES.tobytes(), key).poisoned == look(expected, right).poisoned == 1
    assert [look(expected, right + bytes(n), key.replace("kvl1", "kvl2")).poisoned for n in (0, 16, 32)] == [1, 1, 0]
    half = KEY.replace("@r0@", "@r1of2@")
    assert look(expected, right[len(right) // 2 :], half).bit_identical == 1
    assert look(expected, right[: len(right) // 2], half).poisoned == 1


def test_of_a_store_that_reads_blocks_directly_it_has_one_layer_after_the_other(expected: Expected) -> None:
    expected.direct = True
    key, by_layer = KEY.replace("@r0@", "@r0of1@"), VALUES.reshape(2, 2, -1)
    assert look(expected, VALUES.tobytes(), key).bit_identical == 1
    assert look(expected, by_layer.transpose(1, 0, 2).tobytes(), key).poisoned == 1
    assert look(expected, by_layer[:, 1].tobytes(), KEY.replace("@r0@", "@r1of2@")).bit_identical == 1


@pytest.mark.parametrize("prefix", ["kvl1@ns", "kvl1@team@a@ns", "kvl1@ns.epoch"])
def test_right_object_whatever_its_key_begins_with(expected: Expected, prefix: str) -> None:
    findings = look(expected, VALUES.tobytes(), f"{prefix}@r0@g0@{HASH}")
    assert (findings.audited, findings.poisoned, findings.bit_identical, findings.max_error) == (1, 0, 1, 0.0)


@pytest.mark.parametrize(
    ("data", "key", "fault"),
    [
        pytest.param((VALUES[::-1]).tobytes(), KEY, "wrong bytes", id="another block's bytes"),
        pytest.param((VALUES * 1.01).tobytes(), KEY, "wrong bytes", id="one percent off"),
        pytest.param(np.full_like(VALUES, np.nan).tobytes(), KEY, "wrong bytes", id="not numbers"),
        pytest.param(bytes(VALUES.nbytes), KEY, "wrong bytes", id="zeros"),
        pytest.param(VALUES.tobytes()[:-4], KEY, "wrong size", id="short"),
        pytest.param(VALUES.tobytes() * 2, KEY, "wrong size", id="long"),
        pytest.param(b"", KEY, "unreadable", id="gone"),
        pytest.param(VALUES.tobytes(), KEY.replace("ab", "ba"), "unknown key", id="hash of no request"),
        pytest.param(VALUES.tobytes(), KEY.replace("@r0", "@r1"), "unknown key", id="rank that does not exist"),
        pytest.param(VALUES.tobytes(), "something else", "unknown key", id="foreign key"),
    ],
)
def test_poisoned_object(expected: Expected, data: bytes, key: str, fault: str) -> None:
    findings = look(expected, data, key)
    assert (findings.wrong, findings.poisoned) == ({fault: 1}, 1)
    assert key in findings.examples[0]


def test_bfloat16_is_compared_as_numbers() -> None:
    one, next_one = np.array([0x3F80], np.uint16), np.array([0x3F81], np.uint16)  # 1 and 1 + 2**-7
    assert relative_error(next_one.tobytes(), one.tobytes(), "bfloat16") == pytest.approx(2**-7)


def test_recurrent_state_is_compared_as_what_it_is(tmp_path: Path) -> None:
    """Small values of one type behind large ones of another: neither hides what is wrong with the other."""
    large, small = np.full(8, 0x4480, np.uint16), np.full(8, 1e-3, np.float32)  # bfloat16: 1024
    (tmp_path / "kv_rank0_group0.bin").write_bytes(large.tobytes() + small.tobytes())
    parts = [(1, "bfloat16", large.nbytes), (1, "float32", small.nbytes)]
    both = Expected(tmp_path, {"groups": [{"slots": {HASH: 0}, "parts": [parts]}]})
    assert look(both, large.tobytes() + (small * np.float32(1.0001)).tobytes()).poisoned == 0
    assert look(both, large.tobytes() + (small * 2).tobytes()).poisoned == 1
    assert look(both, (large + 16).tobytes() + small.tobytes()).poisoned == 1


def engine_run(**changes: Any) -> dict[str, Any]:
    snapshot = {"blocks_pinned": 0, "blocks_pinned_max": 3, "store_jobs": {"done": 2}, "load_jobs": {"done": 1}}
    run = {
        "prompts": [[1, 2]], "tokens": [[3]], "finish_reasons": ["length"], "hit_tokens": 32, "preemptions": 1,
        "ttft_s": 0.5, "idle": True, "idle_after_s": 0.0, "longest_step_s": 0.1, "snapshot": snapshot,
        "drafts": 0, "drafts_accepted": 0, "single": single(),
    }  # fmt: skip
    return run | changes


def single(**changes: Any) -> dict[str, Any]:
    return {"prompt": [5] * 1000, "tokens": [6], "finish_reason": "length", "hit_tokens": 0, "ttft_s": 2.0} | changes


def verdict(poisoned: int = 0, audited: int = 4, **changes: Any) -> dict[str, Any]:
    findings = Findings(audited=audited, wrong={"wrong bytes": poisoned})
    runs = {"reference": engine_run(), "cold": engine_run(preemptions=0), "warm": engine_run(**changes)}
    return report.summarize(Plan(model="m"), runs, findings.as_dict())


def test_good_run_has_no_fault() -> None:
    values = verdict()
    assert values["faults"] == []
    assert values["ok"] is True
    assert values["store_jobs"] == {"done": 4}
    assert "4 / 0" in report.table(values)


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"tokens": [[4]]}, "outputs differ"),
        ({"finish_reasons": ["error"]}, "did not finish"),
        ({"single": single(tokens=[7])}, "outputs differ"),
        ({"single": single(finish_reason="error")}, "did not finish"),
        ({"idle": False}, "idle"),
        ({"hit_tokens": 0}, "served from the store"),
        ({"preemptions": 0}, "no preemption"),
        ({"drafts": 10, "drafts_accepted": -1}, "fewer drafted tokens"),
        ({"snapshot": engine_run()["snapshot"] | {"blocks_pinned": 1}}, "still pinned"),
        ({"poisoned": 1}, "wrong bytes"),
        ({"audited": 0}, "no object"),
    ],
)
def test_each_fault_is_seen(changes: dict[str, Any], word: str) -> None:
    values = verdict(**changes)
    assert values["ok"] is False
    assert any(word in fault for fault in values["faults"]), values["faults"]
    assert report.table(values)


def test_the_bars_compare_the_prefill_of_one_prompt_with_its_hit() -> None:
    _, prefill, hit = report.gain(verdict(single=single(hit_tokens=992, ttft_s=0.1))["single_prompt"]).splitlines()
    assert prefill.endswith("2,000 ms  " + "#" * 40)
    assert hit.endswith("992 tokens from the store     100 ms  ##  20.0 times as fast")


def test_a_single_prompt_without_a_hit_claims_no_gain() -> None:
    assert report.gain(verdict(single=single(ttft_s=1.0))["single_prompt"]).endswith("no hit")


def test_a_rank_has_one_thread_unless_the_user_asks_for_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    assert Plan(model="m").environment()["OMP_NUM_THREADS"] == "1"
    monkeypatch.setenv("OMP_NUM_THREADS", "8")
    assert Plan(model="m").environment()["OMP_NUM_THREADS"] == "8"


def test_of_a_dead_store_neither_hits_nor_audit_are_asked() -> None:
    runs = {"reference": engine_run(), "cold": engine_run(hit_tokens=0)}
    values = report.summarize(Plan(model="m", kill_master=True), runs, None)
    assert values["faults"] == []
    assert "the store is gone" in report.table(values)


def test_prompts_are_distinct_and_share_prefixes() -> None:
    chats = conversations(24)
    users = [chat[1]["content"] for chat in chats]
    assert len(set(users)) == len(users) == 24
    assert len({chat[0]["content"] for chat in chats}) == 1
    documents = [user.split("\n\nQuestion: ")[0] for user in users if "\n\nQuestion: " in user]
    assert len(set(documents)) < len(documents)
    with pytest.raises(ValueError, match="between 1 and 48"):
        conversations(49)


def test_the_timeline_makes_its_folder(tmp_path: Path) -> None:
    recording = Path(__file__).parents[2] / "conformance/event_traces/accepted/resets.jsonl.gz"
    (tmp_path / "trace-1.jsonl").write_bytes(gzip.decompress(recording.read_bytes()))
    Driver(Plan(model="m"), tmp_path, tmp_path).timeline(tmp_path / "new" / "page.html")
    assert (tmp_path / "new" / "page.html").exists()


def test_a_reference_of_another_vllm_release_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key = Plan(model="m").reference_key()
    assert Plan(model="m").reference_key() == key
    (tmp_path / "vllm-9.0.dist-info").mkdir()
    (tmp_path / "vllm-9.0.dist-info/METADATA").write_text("Name: vllm\nVersion: 9.0\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert Plan(model="m").reference_key() != key
