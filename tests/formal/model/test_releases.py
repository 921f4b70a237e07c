"""The readers of TLC's output, with short outputs in the form of each release.

CI has only the TLC of PyPI. The other forms were taken from builds of 1.7.4 and 1.8, which checked a counter.
"""

import zipfile

import pytest

from conformance.model import main, manifest, vacuity
from conformance.tla import cfg, graph, java, tlc

FIRST, SECOND = r'"/\\ s = \"a\"\n/\\ x = 0"', r'"/\\ s = \"b\"\n/\\ x = 1"'
OLD_GRAPH = f"""strict digraph DiskGraph {{
nodesep=0.35;
subgraph cluster_graph {{
color="white";
30 [label={FIRST},style = filled]
30 -> -61 [label="Go",color="black",fontcolor="black"];
-61 [label={SECOND}];
{{rank = same; 30;}}
}}
}}"""
NEW_GRAPH = (
    OLD_GRAPH.replace("nodesep", "node [shape=box,style=rounded]\nnodesep")
    .replace('"Go"', r'"Go(1,<<\"a\", 0>>)"')
    .replace(f"{SECOND}]", f"{SECOND},tooltip={SECOND}]")
)
GRAPHS = {"2.15 and 1.7.4": OLD_GRAPH, "1.8": NEW_GRAPH}

COUNTEREXAMPLE = """Error: Invariant Small is violated.
Error: The behavior up to this point is:
State 1: <Initial predicate>
/\\ x = 0

State 2: <{action} line 5, col 10 to line 5, col 44 of module T>
/\\ x = 1

2 states generated, 2 distinct states found, 0 states left on queue.
"""
ACTIONS = {"2.15 and 1.7.4": "Go", "1.8": "Go(1)", "1.8, long arguments": "Go([ a |-> 1,\n  b |-> <<2>> ],3)"}
COVERAGE = """The coverage statistics at 2027-01-04 14:56:23{hint}
{variable}<Init line 4, col 1 to line 4, col 4 of module T>: 1:1
  line 4, col 9 to line 4, col 13 of module T: 1
<Go line 5, col 1 to line 5, col 5 of module T>: 2:2
  line 5, col 10 to line 5, col 14 of module T: 2
  |line 5, col 10 to line 5, col 10 of module T: 3
<Stay line 6, col 1 to line 6, col 4 of module T>: 0:0
<New line 9, col 1 to line 9, col 3 of module T>: 0:0
{empty_set}<Off line 7, col 1 to line 7, col 3 of module T (11 30 11 32)>: 0:0
<Watch line 3, col 1 to line 3, col 5 of module Watched>
  line 4, col 3 to line 7, col 12 of module Watched: 3
  |line 4, col 6 to line 5, col 12 of module Watched: 3
  ||line 4, col 6 to line 4, col 22 of module Watched: 3
  ||line 5, col 8 to line 5, col 12 of module Watched: 1
  |line 6, col 6 to line 7, col 12 of module Watched: 3
{constraint}End of statistics.
"""
COVERAGES = {
    "2.15 and 1.7.4": COVERAGE.format(hint="", variable="", empty_set="", constraint=""),
    "1.8": COVERAGE.format(
        hint=" (see ... for how to interpret the following statistics).",
        variable="<x line 3, col 10 to line 3, col 10 of module T>: 0\n",
        empty_set="<InnerNext line 10, col 1 to line 10, col 9 of module T (10 23 10 41)>: 0:0\n",
        constraint="<Small line 13, col 1 to line 13, col 5 of module T>: 3:3\n",
    ),
}
NOT_STARTED = "TLC2 Version 2.19 of 08 August 2024\nError: Error: unrecognized option: -noGenerateSpecTE\n"
MUTANT = manifest.Check(name="m", kind="mutant", module="MC", base="MC", expected="violated", property="Small")


@pytest.mark.parametrize("release", GRAPHS)
def test_every_release_gives_the_same_graph(release):
    read = graph.load("x", GRAPHS[release])
    assert (read.initial, read.edges) == (["30"], [("30", "Go", "-61")])
    assert [read.state(name) for name in read.states] == [{"s": "a", "x": 0}, {"s": "b", "x": 1}]


@pytest.mark.parametrize("line", ['30 -> -61 [action="Go"];', '7 [label="x",shape=box];', "30 => -61"])
def test_an_unknown_line_of_a_graph_is_an_error(line):
    with pytest.raises(graph.GraphError, match="unknown form"):
        graph.load("x", f"{OLD_GRAPH}\n{line}")


@pytest.mark.parametrize("release", ACTIONS)
def test_every_release_gives_the_same_counterexample(release):
    run = tlc.read(COUNTEREXAMPLE.format(action=ACTIONS[release]), 12)
    assert (run.result, run.property) == ("invariant", "Small")
    assert run.trace == [("Initial", "/\\ x = 0"), ("Go", "/\\ x = 1")]


@pytest.mark.parametrize("release", COVERAGES)
def test_every_release_gives_the_same_idle_actions_and_unreached_witnesses(release):
    config = cfg.parse("SPECIFICATION Spec\nCONSTANTS\n  Off <- FALSE\n  Old <- New\n")
    taken = tlc.read_coverage(COVERAGES[release])
    assert taken["Go"] == 2
    assert list(vacuity.idle_actions(config, taken)) == ["Stay", "Old"]
    assert vacuity._unreached(["Sometimes", "Never"], COVERAGES[release]) == ["Never"]


@pytest.mark.parametrize(
    ("output", "code"),
    [
        (NOT_STARTED, 1),
        (NOT_STARTED, 0),
        ("Error: Invariant Small is violated.\n", 12),
        (COUNTEREXAMPLE.replace("<{action}", "[Go"), 12),
    ],
    ids=["not started", "nothing checked", "no counterexample", "unknown state"],
)
def test_output_that_is_not_understood_gives_no_verdict(output, code, capsys):
    run = tlc.read(output, code)
    assert run.result not in ("pass", *tlc.VERDICTS)
    main.show(MUTANT, run, main.verdict(MUTANT, run, {}), told=False)
    row, *below = capsys.readouterr().out.splitlines()
    assert row.startswith("WRONG")
    assert row.count("violates") == 1  # the column of what was expected
    assert output.splitlines()[0] in below


@pytest.mark.parametrize(
    ("member", "options"), [("tlc2/TLC.class", []), ("tlc2/TraceExplorationSpec.class", ["-noGenerateSpecTE"])]
)
def test_a_jar_gets_only_options_that_it_knows(member, options, tmp_path):
    with zipfile.ZipFile(tmp_path / "tla2tools.jar", "w") as jar:
        jar.writestr(member, "")
    assert java.options(tmp_path / "tla2tools.jar") == options


def test_the_installed_release_counts_a_witness_that_is_true_in_some_states_or_in_all():
    witnesses = {"Sometimes": "x = 1", "Never": "x = 2", "Always": "x < 2"}
    defined = " ".join(f"Witness_{name} == {formula}" for name, formula in witnesses.items())
    root = f"Naturals VARIABLE x Init == x = 0 Next == x' = 1 - x {defined}"  # one line, so that no watch moves
    text = vacuity._watcher(root, list(witnesses))
    run = tlc.check(
        "Watched", "INIT Init NEXT Next INVARIANT Watch", text=text, coverage=True, timeout_s=60, short=True
    )
    assert run.result == "pass", run.output
    assert vacuity._unreached(list(witnesses), run.output) == ["Never"]
