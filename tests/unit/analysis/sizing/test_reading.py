"""Traces as people have them."""

import gzip
import json
import tempfile

import pytest

from kvledger.analysis.sizing import reading
from kvledger.analysis.sizing.reading import TraceError
from kvledger.analysis.sizing.trace import read_trace

RECORDS = [
    {"timestamp": 0, "input_length": 1100, "output_length": 20, "hash_ids": [7, 8, 9]},
    {"timestamp": 1500, "input_length": 1536, "output_length": 0, "hash_ids": [7, 5, 8]},
]
REQUESTS = [(0, 1100, 20, [7, 8]), (1500, 1536, 0, [7, 5, 8])]
FIRST, SECOND = map(json.dumps, RECORDS)
TEXT = f"{FIRST}\n{SECOND}\n"
FORMS = {
    "plain": TEXT.encode(),
    "notepad": TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
    "joined, each with a byte order mark": f"\ufeff\r\n{FIRST}\r\n\ufeff{SECOND}\r\n".encode(),
    "zeros after a power failure": TEXT.encode() + bytes(99),
    "gzip": gzip.compress(TEXT.encode()),
    "nested": TEXT.replace("}", ', "more": {}}').encode(),
    "nulls": TEXT.replace("}", ', "delay": null, "session_id": null}').encode(),
    "unsorted": f"{SECOND}\n{FIRST}".encode(),
    "braces in a text": TEXT.replace("{", '{"prompt": "{{", ').encode(),
    "gaps": f"\n {FIRST}\n  \n{SECOND}\n\n".encode(),
    "other numbers": TEXT.replace("1100", "1.1e3").replace("1536", '"1536"').replace("[7, 5", "[7.0, 5").encode(),
    "fields of a record with another meaning": TEXT.replace("}", ', "key": 17, "prefill": {"ms": 5}}').encode(),
    "fields of a schedule with another meaning": TEXT.replace("}", ', "delay": -1, "session_id": [1]}').encode(),
    "further field": TEXT.replace("{", '{"user": "Zoë", ').encode(),
}
OTHER_FORMS = {
    "powershell": (TEXT.encode("utf-16"), "line 1: file is not UTF-8 text .*; save it as UTF-8"),
    "UTF-16 without a mark": (TEXT.encode("utf-16-le"), "line 1: .* of a UTF-8 file"),
    "Latin-1": ((TEXT + FIRST.replace("{", '{"user": "Zoë", ')).encode("latin-1"), "line 3: file is not UTF-8"),
    "cut gzip": (FORMS["gzip"][:-4], "file is gzipped and cut off; copy it again"),
    "array": (json.dumps(RECORDS, indent=2).encode(), "line 1: .* turns a JSON array into such lines"),
    "array on one line": (json.dumps(RECORDS).encode(), "line 1: .* turns a JSON array into such lines"),
    "indented": (json.dumps(RECORDS[0], indent=2).encode(), "line 1: .* one request on each line"),
    "two on the last line": ((TEXT + FIRST + SECOND).encode(), "line 3: .*trailing characters"),
    "a cut line and a whole one": ((TEXT + FIRST[:30] + SECOND).encode(), "line 3: .* is no JSON object"),
    "only CR": (TEXT.replace("\n", "\r").encode(), "line 1: .*trailing characters"),
    "comment": (f"{TEXT}# the end".encode(), "line 3: request '# the end' is no JSON object"),
}


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "trace.jsonl"
    path.write_text(TEXT)
    return path


def read(*files):
    with read_trace(files) as trace:
        requests = [(one.at_ms, one.tokens, one.output_tokens, list(memoryview(one.ids).cast("Q"))) for one in trace]
        return requests, trace.warnings


def refusal(file):
    with pytest.raises(TraceError) as caught:
        read(file)
    return caught.value.line, caught.value.field


@pytest.mark.parametrize("form", FORMS)
def test_a_trace_is_read_as_people_save_it(file, form):
    file.write_bytes(FORMS[form])
    assert read(file) == (REQUESTS, [])


@pytest.mark.parametrize("end", ["", "\r\n"])
def test_a_last_line_may_be_cut_anywhere(file, end):
    more = {"facts": {"token_bytes": 5}, "user": "Zoë\n\x01", "more": [True, False, None, -1.5e-9]}
    last = json.dumps(RECORDS[1] | more, ensure_ascii=False).encode()
    for length in range(1, len(last)):
        file.write_bytes(TEXT.encode() + last[:length] + end.encode())
        assert read(file) == (REQUESTS, [f"{file}, line 3: the last request is cut off, and is left out"])


@pytest.mark.parametrize("form", OTHER_FORMS)
def test_another_form_is_refused_with_its_cause_and_the_remedy(file, form):
    data, said = OTHER_FORMS[form]
    file.write_bytes(data)
    with pytest.raises(TraceError, match=f"^{file}.*{said}"):
        read(file)


def test_ids_may_be_names_or_long_numbers(file):
    file.write_text(TEXT.replace("[7", '["c0ffee"').replace("8]", f"{-(2**200) - 1}]"))
    (*_, first), (*_, second) = read(file)[0]
    assert (first[0] == second[0], len({*first, *second})) == (True, 4)


@pytest.mark.parametrize(
    ("old", "new", "field"),
    [
        ("1500", '"noon"', "timestamp"),
        ("1500", "NaN", "timestamp"),
        ("1536", "-1", "input_length"),
        ("1536", "1.536", "input_length"),
        ("1536", "true", "input_length"),
        ("1536", "1e9", "input_length"),
        ("input_length", "input", "input_length"),
        ("timestamp", "time", "timestamp"),
        ("1536", "48", "hash_ids"),
        ("5, 8", "null, 8", "hash_ids"),
        ("]}", "", "request"),
        (SECOND, "0,1536,0", "request"),
    ],
)
def test_a_wrong_request_is_refused_with_line_and_field(file, old, new, field):
    file.write_text(f"{FIRST}\n\n{SECOND.replace(old, new)}\n{FIRST}")
    assert refusal(file) == (3, field)


@pytest.mark.parametrize(
    ("data", "place"),
    [(b"", (0, "file")), (b"\x1f\x8b" + bytes(99), (0, "file")), (b'{"a": "' + 999 * b"x", (1, "request"))],
    ids=["empty", "damaged", "endless line"],
)
def test_an_unusable_file_is_refused(file, data, place, monkeypatch):
    monkeypatch.setattr(reading, "LONGEST_LINE", 500)
    file.write_bytes(data)
    assert refusal(file) == place


def recorded(times, **more):
    return "".join(json.dumps(RECORDS[0] | {"timestamp": at, "engine": "0badc0de"} | more) + "\n" for at in times)


def test_lines_with_a_nested_object_need_no_slow_parser(file, monkeypatch):
    file.write_text(recorded(range(50), facts={"token_bytes": 5}))
    slow = []
    raw_decode = json.JSONDecoder.raw_decode
    monkeypatch.setattr(
        json.JSONDecoder, "raw_decode", lambda *given, **more: slow.append(1) or raw_decode(*given, **more)
    )
    assert (len(read(file)[0]), len(slow)) == (50, 1)  # the first line tells the form


@pytest.mark.parametrize(
    ("more", "field"),
    [
        ({"prefill": {"hit": -1}}, "prefill"),
        ({"prefill": {"hit": 1101, "reason": "full_hit"}}, "prefill.hit"),
        ({"hash_ids": None}, "hash_ids"),
        ({"output_length": None}, "output_length"),
    ],
)
def test_a_wrong_line_of_a_record_is_named(file, more, field):
    file.write_text(recorded([0]) + recorded([1], **more) + recorded([2]))
    assert refusal(file) == (2, field)


def test_an_empty_file_beside_others_gets_a_warning(file):
    empty = file.with_name("empty")
    empty.touch()
    assert read(empty, file) == (REQUESTS, [f"{empty} has no request"])


@pytest.mark.parametrize("copied", [[0, 0, 1, 2, 3], [0, 0]], ids=["whole", "older"])
def test_a_copy_beside_its_original_counts_once(file, copied):
    file.write_text(recorded([0, 0, 1, 2, 3]))
    copy = file.with_suffix(".jsonl.gz")
    copy.write_bytes(gzip.compress(recorded(copied).replace("\n", "\r\n").encode()))
    for files in ((file, copy), (copy, file)):
        requests, (warning,) = read(*files)
        assert [at for at, *_ in requests] == [0, 0, 1, 2, 3]
        assert warning.startswith(f"{files[1]} repeats requests of {files[0]}")


def test_samples_of_one_prompt_may_lie_in_two_files(file):
    file.write_text(recorded([0, 1, 2]))
    following = file.with_name("following")
    following.write_text(recorded([2, 3, 4]))
    requests, warnings = read(file, following)
    assert (len(requests), warnings) == (6, [])


@pytest.mark.parametrize(("key", "remedies"), [("a", []), ("b", ["same secret_file"]), (None, ["after the upgrade"])])
def test_ids_of_different_keys_get_a_warning(file, key, remedies):
    file.write_text(recorded([0], key=key) + recorded([1], key="a"))
    for warning, remedy in zip(read(file)[1], remedies, strict=True):
        assert remedy in warning


def test_a_trace_is_read_without_a_temporary_directory(file, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(file.parent / "missing"))
    assert read(file) == (REQUESTS, [])


def test_a_full_temporary_disk_is_named(file, monkeypatch):
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: open("/dev/full", "r+b"))  # noqa: SIM115
    with pytest.raises(TraceError, match=r"temporary file cannot be written \(No space left on device\); set TMPDIR"):
        read(file)


def test_nested_numbers_may_be_written_in_other_ways(file):
    file.write_text(recorded([0], prefill={"hit": 512.0, "stored": "1024", "reason": "too_slow"}))
    with read_trace([file]) as trace:
        assert (trace[0].prefill.hit, trace[0].prefill.stored) == (512, 1024)


def test_a_record_whose_dates_have_become_seconds_gets_a_warning(file):
    file.write_text(recorded([1_800_000_000, 1_800_000_060]))
    (warning,) = read(file)[1]
    assert "may be seconds" in warning


def test_the_mistake_in_a_long_line_is_named(file):
    file.write_text(TEXT.replace("]}", "],}"))
    with pytest.raises(TraceError, match=r"line 1: .*trailing comma"):
        read(file)
