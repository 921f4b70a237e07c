"""`BeforeFix.tla` and `Pins.tla`, each copied out of the repository with only its configuration."""

import re
import shutil

import pytest

from conformance.proof import check, obligations, sany
from conformance.tla import cfg, value
from conformance.tla.tlc import SPEC
from tests.formal.model.plain import PRINTED, README, plain_tlc

MISTAKES = {
    "a job pins one of its blocks": ("![j] = saved] /\\ dma'", "![j] = {CHOOSE b \\in saved : TRUE}] /\\ dma'"),
    "a pin is no reference": (" + Bit(b \\in saved)", ""),
    "a preemption drops the pins": ("ref[b] - Bit(b \\in lost)", "IF b \\in lost THEN 0 ELSE ref[b]"),
    "a rank reports while it copies": (" /\\ dma[j][k] = {}", ""),
    "the first report releases the pins": ("{j \\in Jobs : waiting'[j] = {}}", "{j \\in Jobs : waiting'[j] # Ranks}"),
    "the pins are never released": ("{j \\in Jobs : waiting'[j] = {}}", "{}"),
    "a job takes the id of an open job": ("waiting[j] = {} /\\ waiting'", "waiting'"),
    "a pin is dropped without its reference": (" - Cardinality({j \\in closed : b \\in pins[j]})", ""),
}


def alone(folder, config):
    for name in PRINTED[config].split()[1:]:
        shutil.copy(SPEC / name, folder)
    return folder


def with_mistake(folder, name):
    old, new = MISTAKES[name]
    file = alone(folder, "Pins.cfg") / "Pins.tla"
    assert file.read_text().count(old) == 1
    file.write_text(file.read_text().replace(old, new))
    return file


@pytest.mark.parametrize(("module", "lines"), [("Pins", 66), ("BeforeFix", 40)])
def test_a_module_fits_on_its_page(module, lines):
    assert len((SPEC / f"{module}.tla").read_text().splitlines()) <= lines


@pytest.mark.parametrize(
    ("issue", "broken", "variable", "end"),
    [("52360", "NotReused", "table", {"r1": set(), "r2": {"b1"}}), ("51637", "NoLeak", "counter", {"r1": -1, "r2": 0})],
)
def test_tlc_finds_the_steps_that_the_readme_tells(tmp_path, issue, broken, variable, end):
    config = f"BeforeFix{issue}.cfg"
    run = plain_tlc(alone(tmp_path, config), PRINTED[config])
    assert (run.result, run.property) == ("invariant", broken), run.output
    table = README.partition(f"**[vLLM #{issue}]")[2].split("\n\n")[1]
    assert [action for action, _ in run.trace[1:]] == re.findall(r"^\| `(\w+)`", table, re.M)
    assert value.state(run.trace[-1][1])[variable] == end


def test_neither_bug_happens_without_a_preemption(tmp_path):
    config = alone(tmp_path, "BeforeFix52360.cfg") / "BeforeFix52360.cfg"
    config.write_text(cfg.read(config).changed({"Preempt": "<- FALSE"}, invariants=["NotReused", "NoLeak"]).text())
    assert plain_tlc(tmp_path, PRINTED[config.name]).result == "pass"


@pytest.mark.deep
def test_the_printed_command_passes_the_fix(tmp_path):
    assert plain_tlc(alone(tmp_path, "Pins.cfg"), PRINTED["Pins.cfg"]).result == "pass"


@pytest.mark.deep
@pytest.mark.parametrize("name", MISTAKES)
def test_tlc_notices_a_mistake_in_the_fix(tmp_path, name):
    with_mistake(tmp_path, name)
    run = plain_tlc(tmp_path, PRINTED["Pins.cfg"])
    assert run.result in ("invariant", "property"), run.output


@pytest.mark.deep
@pytest.mark.parametrize(
    ("name", "failed"),
    [
        ("a preemption drops the pins", ("Preempt", "RefsExact")),
        ("a rank reports while it copies", ("Output", "Covered")),
    ],
)
def test_the_proof_fails_with_a_mistake(tmp_path, name, failed):
    (proof,) = (proof for proof in obligations.load() if proof.module == "Pins")
    reports = check.check(proof, sany.read(with_mistake(tmp_path, name)), check.Options(("z3",), ()), 1)
    assert [(report.part, result.goal) for report in reports for result in report.failed] == [failed]
