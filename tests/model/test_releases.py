"""The readers of TLC's output, with short outputs in the form of each release.

CI has only the TLC of PyPI. The other forms were taken from builds of 1.7.4 and 1.8, which checked a counter.
"""

import zipfile

import pytest

from conformance.model import main, manifest
from conformance.tla import graph, java, tlc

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
