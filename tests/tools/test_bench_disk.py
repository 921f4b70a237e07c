"""The tables and the options of the benchmarks that use a disk."""

import sys
from dataclasses import replace

import pytest

from bench import __main__ as command
from bench.comparison import BASELINE, MEASURED, Comparison
from bench.peers.answers import Answer, Answers, table

pytestmark = pytest.mark.covers("bench/")

HIT = Answer(ms=100.0, token="a", logprob=-1.0, hit_share=1.0)


def test_the_table_of_peers_shows_partial_hits_wrong_answers_and_the_tier():
    answers = Answers(
        computed=[HIT, HIT],
        from_memory=[HIT, replace(HIT, ms=300.0, logprob=-1.1)],
        from_disk=[HIT, replace(HIT, hit_share=0.5, token="b")],
        second_time=[replace(HIT, from_memory_share=1.0), replace(HIT, from_memory_share=0.0)],
    )
    cells = [line.split("|")[2].strip() for line in table({"one": answers}).splitlines()[2:]]
    assert cells == [
        "200 ms (100–300)",
        "100 ms (100–100), only 75.0% hit",
        "100 ms (100–100), 50% from memory",
        "4 of 6",
        "wrong",
    ]


def test_a_comparison_divides_the_folder_by_its_baseline():
    comparison = Comparison("title", "folder", "other")
    for own, other in ((2.0, 1.0), (3.0, 1.0), (8.0, 2.0)):
        comparison.add("speed", MEASURED, own)
        comparison.add("speed", BASELINE, other)
    comparison.add("alone", MEASURED, 5.0)
    assert comparison.table().splitlines()[2:] == ["| speed | 3 | 1 | 3.00 (2.00–4.00) |", "| alone | 5 | – | – |"]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("peers --only hits", "give some of kvledger,lmcache,offloading"),
        ("burst --only hits", "--only is for node, folder, peers, replay"),
        ("burst folder", "folder runs alone"),
        ("folder --rounds 0", "--rounds is 0"),
        ("replay --models gpt", "--models is 'gpt'; give some of llama,"),
        ("replay --sizes 1.5", "give whole numbers of GiB"),
        ("replay --against nothing", "give a commit of this checkout"),
        ("busy_gpu --seeds 1,x", "give whole numbers, such as 1,2"),
        ("overtaken --seeds 1", "--seeds is for busy_gpu"),
        ("overtaken --sides lmcache", "give some of kvledger,unencrypted,baseline,in_tree,offloading"),
        ("idle_hit --json result.json", "--json takes one part of idle_hit"),
        ("folder_replay", "a replay needs --trace"),
    ],
)
def test_a_wrong_call_is_refused_with_its_remedy(call, message, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["bench", *call.split()])
    with pytest.raises(SystemExit):
        command.main()
    assert message in capsys.readouterr().err
