"""The runner's own parts: value parser, configuration files, reading TLC's output, the story."""

import json
from pathlib import Path

import pytest

from conformance.model import lint, main, manifest, readme, story
from conformance.tla import cfg, configurations, java, tlc, value
from conformance.tla.tlc import SPEC

STEP_1 = """/\\ status = <<"waiting">>
/\\ prompt = << <<"a", "b">> >>
/\\ currentGeneration = <<0>>
/\\ blockTable = <<<<0, 0>>>>
/\\ refCount = <<0, 0>>
/\\ ledger = <<[state |-> "none", held |-> {}, reported |-> {}, reportCount |-> 0, bad |-> {}, verdict |-> "none"]>>
/\\ job = <<[kind |-> "none", request |-> 0, generation |-> 0, sync |-> FALSE, epoch |-> 0, items |-> {}]>>
/\\ tracker = <<[generation |-> 0, frontier |-> 0, retry |-> {}, load |-> "none", attempts |-> <<0, 0>>]>>
/\\ rankJob = <<<<[state |-> "none", bad |-> {}]>>>>
/\\ pipeline = <<[inFlight |-> FALSE, request |-> 0, writes |-> {}, reads |-> {}, jobs |-> {}, reported |-> {}]>>
/\\ memory = << << <<"junk", 0>>, <<"junk", 0>> >> >>
/\\ dma = {}
/\\ store = <<(<<"a", 0>> :> <<"none", 0>>)>>"""
STEP_2 = (
    STEP_1.replace('<<"waiting">>', '<<"running">>')
    .replace("currentGeneration = <<0>>", "currentGeneration = <<1>>")
    .replace("<<<<0, 0>>>>", "<<<<2, 0>>>>")
    .replace("refCount = <<0, 0>>", "refCount = <<0, 2>>")
    .replace('state |-> "none", held |-> {}', 'state |-> "live", held |-> {2}')
    .replace('kind |-> "none", request |-> 0, generation |-> 0', 'kind |-> "store", request |-> 1, generation |-> 1')
    .replace("items |-> {}", 'items |-> {[index |-> 1, block |-> 2, hash |-> "a"]}')
    .replace(':> <<"none", 0>>', ':> <<"junk", 0>>')
)
OUTPUT = f"""TLC2 Version 2.15
Error: Invariant NoPoison is violated.
Error: The behavior up to this point is:
State 1: <Initial predicate>
{STEP_1}

State 2: <AdmitCompute line 75, col 3 to line 86, col 20 of module MooncakeStore>
{STEP_2}

27 states generated, 12 distinct states found, 5 states left on queue.
The depth of the complete state graph search is 2.
"""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("0", 0),
        ("-7", -7),
        ('"a \\"b\\""', 'a "b"'),
        ("TRUE", True),
        ("m1", "m1"),
        ("<<>>", ()),
        ("<< >>", ()),
        ("{}", frozenset()),
        ("1..3", frozenset({1, 2, 3})),
        ("3..2", frozenset()),
        ('{<<1, "a">>, <<2, "b">>}', frozenset({(1, "a"), (2, "b")})),
        ('[state |-> "live", held |-> {1, 2}]', {"state": "live", "held": frozenset({1, 2})}),
        ('(<<"a", 0>> :> 1 @@ <<"b", 0>> :> 2)', {("a", 0): 1, ("b", 0): 2}),
        ("(0 :> <<1,\n 2>>)", {0: (1, 2)}),
    ],
)
def test_values(text: str, expected: object) -> None:
    assert value.parse(text) == expected


@pytest.mark.parametrize("text", ["", "<<1", "{1, }x", "[a |-> ]", "1 2", "#", "(1 :> )"])
def test_what_is_not_a_value_is_refused(text: str) -> None:
    with pytest.raises(value.NotAValue):
        value.parse(text)


def test_equal_values_are_equal_however_they_are_printed() -> None:
    assert value.entries(value.parse("<<5, 6>>")) == value.entries(value.parse("(1 :> 5 @@ 2 :> 6)")) == {1: 5, 2: 6}
    assert len(value.parse("{[a |-> 1], [a |-> 1], [a |-> 2]}")) == 2


def test_output_is_read() -> None:
    run = tlc.read(OUTPUT, 12)
    assert (run.result, run.property, run.distinct, run.generated) == ("invariant", "NoPoison", 12, 27)
    assert [action for action, _ in run.trace] == ["Initial", "AdmitCompute"]


def test_initial_violation_is_read() -> None:
    run = tlc.read("Error: Invariant IndInv is violated by the initial state:\n/\\ x = 1\n/\\ y = 2\n\nFinished", 12)
    assert run.trace == [("Initial", "/\\ x = 1\n/\\ y = 2")]


def test_the_story_says_who_did_what() -> None:
    told = story.tell(tlc.read(OUTPUT, 12).trace, "NoPoison")
    assert "scheduler: the request is admitted  [AdmitCompute]" in told
    assert "request 1: waiting -> running, blocks [] -> [b2], generation 1" in told
    assert "job 1 emitted: store block 2 = a (request 1, generation 1, pins {b2})" in told
    assert "store, shard 1: key a now holds WRONG BYTES" in told
    assert told.endswith("=> NoPoison does not hold here.")


def test_the_story_of_another_module_is_plain() -> None:
    assert "x = 2" in story.tell([("Initial", "/\\ x = 1"), ("Step", "/\\ x = 2")], "P")


def test_configurations_survive_reading_and_writing(tmp_path: Path) -> None:
    for file in SPEC.rglob("*.cfg"):
        once = cfg.read(file)
        (tmp_path / "again.cfg").write_text(once.text(), encoding="utf-8")
        assert cfg.read(tmp_path / "again.cfg") == once


def test_a_constant_can_be_replaced_and_removed(tmp_path: Path) -> None:
    text = "SPECIFICATION S\nCONSTANTS\n  A = 1 \\* one\n  B <- FALSE\nINVARIANTS\n  I\n"
    (tmp_path / "a.cfg").write_text(text, encoding="utf-8")
    changed = cfg.read(tmp_path / "a.cfg").changed({"A": "= 2", "B": ""}, invariants=["J"])
    assert changed.constants == {"A": "= 2"}
    assert changed.invariants == ("J",)


def test_a_broken_configuration_names_the_line(tmp_path: Path) -> None:
    (tmp_path / "a.cfg").write_text("SPECIFICATION S\nCONSTANTS\n  A + 1\n", encoding="utf-8")
    with pytest.raises(cfg.CfgError, match=r"a\.cfg:3"):
        cfg.read(tmp_path / "a.cfg")


CHECK = manifest.Check(name="m", kind="mutant", module="MC", base="MC", expected="violated", property="NoPoison")
MODEL = manifest.Check(name="m", kind="model", module="MC", base="MC")
SIMULATED = manifest.Check(name="m", kind="model", module="MC", base="MC", traces=10)


@pytest.mark.parametrize(
    ("check", "run", "expected", "says"),
    [
        (MODEL, tlc.Run("pass", distinct=3, depth=2), {"distinct": 3, "depth": 2}, ""),
        (MODEL, tlc.Run("pass", distinct=4, depth=2), {"distinct": 3, "depth": 2}, "figures differ"),
        (MODEL, tlc.Run("pass", distinct=4, depth=2), {}, "no recorded figures"),
        (MODEL, tlc.Run("invariant", property="TypeOK"), {}, "expected no error"),
        (SIMULATED, tlc.read("Progress: 1,600 states checked.", 0), {}, ""),
        (SIMULATED, tlc.read("Progress: 30 states checked.", 0), {}, "end early"),
        (
            MODEL,
            tlc.Run("pass", distinct=3, depth=2, vacuous=["P cannot fail"]),
            {"distinct": 3, "depth": 2},
            "P cannot",
        ),
        (MODEL, tlc.Run("timeout"), {}, "expected no error"),
        (CHECK, tlc.Run("invariant", property="NoPoison", trace=[("Initial", "")]), {"trace": 1}, ""),
        (CHECK, tlc.Run("invariant", property="TypeOK"), {"trace": 0}, "but TypeOK did"),
        (CHECK, tlc.Run("pass"), {}, "expected NoPoison to fail"),
        (CHECK, tlc.Run("evaluation error"), {}, "expected NoPoison to fail"),
    ],
)
def test_verdicts(check: manifest.Check, run: tlc.Run, expected: dict[str, int], says: str) -> None:
    said = main.verdict(check, run, expected)
    assert says in said
    assert bool(said) == bool(says)


def test_every_check_has_figures_and_an_own_name() -> None:
    checks = manifest.load()
    names = [c.name for c in checks]
    assert len(names) == len(set(names))
    assert set(manifest.counts()) <= set(names)
    exhaustive = [c for c in checks if not c.traces]
    with_figures = {c.counted() for c in exhaustive if c.expected in {"pass", "violated"} and c.shortest and not c.deep}
    assert with_figures <= set(manifest.counts())
    assert {c.name for c in checks if not c.shortest}.isdisjoint(manifest.counts())


def test_every_safety_model_is_tied_to_the_proof() -> None:
    """A model with a `base` only varies one that is."""
    checks = manifest.load()
    variants = {entry["name"] for entry in configurations.manifest()["model"] if "base" in entry}
    own = [c for c in checks if c.kind == "model" and c.module in {"MooncakeStore", "MC", "MCRefineInd"}]
    safety = {c.name for c in own if c.config().single["SPECIFICATION"] in {"Spec", "WeightedSpec", "MappedSpec"}}
    tied = {c.base for c in checks if c.kind in {"model", "refinement"} and c.property == "RefinesInd"}
    assert tied - variants == safety - variants


def test_every_replacement_exists() -> None:
    modules = "\n".join(f.read_text(encoding="utf-8") for f in SPEC.rglob("*.tla"))
    for check in manifest.load():
        for name, new in check.constants.items():
            assert name in modules
            operator = new.removeprefix("<- ")
            if new.startswith("<- ") and operator != "FALSE":
                assert f"\n{operator}" in modules, (check.name, operator)


def test_every_property_and_action_is_in_a_model_and_every_property_kills_a_mutant() -> None:
    assert lint.complaints(manifest.load()) == []


def test_what_only_a_deleted_check_had_is_missed() -> None:
    checks = [c for c in manifest.load() if c.name != "MCSibling" and c.property != "OwedNeeds"]
    assert lint.complaints(checks) == [
        "property OwedNeeds kills no mutant",
        "action SiblingLoads is switched on in no model",
    ]


def test_a_configuration_is_the_defaults_with_the_changes_of_its_entry_and_its_base() -> None:
    base, variant = configurations.of_model("MCDefaultPath"), configurations.of_model("MCDefaultReuse")
    assert (base.constants["Reqs"], variant.constants["Reqs"]) == ("= {1, 2}", "= {1}")
    assert base.constants["Preempt"] == variant.constants["Abort"] == "<- FALSE"
    assert "Preempt" not in variant.constants
    assert "PinnedNotFreed" in variant.invariants
    assert "PinsReleased" in configurations.of_model("MCLive").properties
    with pytest.raises(cfg.CfgError, match=r"manifest\.toml has no entry with the name 'MCTypo'"):
        configurations.of_model("MCTypo")


def test_a_misspelled_action_is_refused_instead_of_staying_off(monkeypatch) -> None:
    monkeypatch.setitem(configurations.manifest(), "model", [{"name": "MCMisspelled", "on": ["Premept"]}])
    with pytest.raises(cfg.CfgError, match="MCMisspelled: `on` has 'Premept', which is not switched off"):
        configurations.of_model("MCMisspelled")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [("nosuch MC", "nosuch"), ("--cfg nosuch", "nosuch"), ("--gen", "--gen"), ("--cfg MC no-pins", "--cfg")],
)
def test_what_it_does_not_know_is_refused(arguments: str, says: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main.main(arguments.split())
    assert says in capsys.readouterr().err.splitlines()[-1]


def test_names_choose_what_runs_and_long_models_run_when_asked_for() -> None:
    everything = manifest.load()
    assert [c.name for c in main.read(["no-pins", "MC"])[1]] == [
        c.name for c in everything if c.name in ("MC", "MCLive", "no-pins")
    ]
    assert main.read([])[1] == [c for c in everything if not c.deep]
    assert main.read(["--deep"])[1] == everything


def test_a_missing_jar_is_one_sentence_with_a_remedy(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TLA2TOOLS_JAR", "/nonexistent/tla2tools.jar")
    assert main.main(["MC"]) == 2
    assert "Remedy:" in capsys.readouterr().err


@pytest.mark.long
def test_one_real_run_with_json(tmp_path: Path) -> None:
    try:
        java.java(), java.jar()
    except java.Missing as e:
        pytest.skip(str(e))
    assert main.main(["no-pins", "UtilTest", "--json", str(tmp_path / "out.json")]) == 0
    out = json.loads((tmp_path / "out.json").read_text(encoding="utf-8"))
    assert [m["name"] for m in out["models"]] == ["UtilTest"]
    assert out["mutants"][0]["killed_by"] == "PinnedNotFreed"


def test_the_readme_shows_the_recorded_figures() -> None:
    assert readme.current() == readme.table()
