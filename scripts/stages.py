"""The sets of checks that `./dev test` runs. `./dev test --help` describes the choices."""

import argparse
import os
import random
import signal
import sys
from collections.abc import Collection, Sequence

from conformance.model import manifest
from scripts import selection
from scripts.results import Results
from scripts.runner import Lanes, Runner, Stage
from scripts.selection import MOONCAKE, OLDEST_MOONCAKE, ROOT, SEED_VARIABLE, VLLM

*OLDER, NEWEST = VLLM[1:]
RESULTS = ROOT / ".cache" / "results"
PYTEST = ("scripts/check.sh", "-q", "--durations=8")
MODELS = (sys.executable, "-m", "conformance.model")
LINT = Stage("lint, format, types", ("scripts/lint.sh",))
PROGRAMS = Stage("programs that tests need", ("scripts/programs.sh",))
ALL_MODELS = Stage("all but the deep models (TLC)", MODELS)
ALL_CUDA = Stage("the CUDA code", ("scripts/cuda.sh",), ("--deep",))
OLDEST = ("scripts/oldest.sh", "-q", "--durations=8")
NEED_THE_OLDEST = (
    "tests/conformance/test_connectors.py::test_only_the_explained_properties_are_broken[lmcache-v1]",
    "tests/integration/test_mooncake_releases.py",
    "tests/integration/test_store_upgrade.py",
    "tests/tools/test_gpu_check.py",
)
IN_VENV = "not gpu and not published and not release"
ON_NEWEST = "vllm_interface or published or needs_newest_vllm"


def pytest(name: str, *choice: str, marker: str = IN_VENV, jobs: int = 5, using: tuple[str, ...] = ()) -> Stage:
    """Most tests wait for a store or a subprocess, so five files at a time suit two cores."""
    return Stage(name, (*PYTEST, *using), (f"--jobs={jobs}", *choice, "-m", marker))


def on_vllm(release: str, *choice: str, marker: str = ON_NEWEST) -> Stage:
    return pytest(f"vLLM {release}", *choice, marker=marker, jobs=2, using=("--vllm", release))


def on_other_mooncakes() -> list[Stage]:
    """Mooncake's oldest release has no probes, so its fleets behave differently."""
    fleets = ("--deep", "tests/simulated/differential/test_fleets.py")
    oldest = f"Python 3.12 and Mooncake {OLDEST_MOONCAKE}"
    return [
        pytest(f"Mooncake {MOONCAKE}", marker="mooncake_interface", jobs=3, using=("--mooncake", MOONCAKE)),
        Stage(f"a fleet on Mooncake {MOONCAKE}", (*PYTEST, "--vllm", NEWEST, "--mooncake", MOONCAKE), fleets),
        Stage(oldest, OLDEST, ("--jobs=3", "-m", "quick or mooncake_interface")),
        Stage(f"the tests that need {oldest}", OLDEST, ("--deep", *NEED_THE_OLDEST)),
        Stage(f"a fleet on {oldest}", (*OLDEST, "--vllm", NEWEST), fleets),
    ]


def quick() -> Lanes:
    return [
        [pytest("unit tests and the scenarios", "--ci", marker="quick", jobs=3)],
        [
            LINT,
            Stage("the small model (TLC)", (*MODELS, "MC")),
            Stage("the order of CUDA copies", ("scripts/cuda.sh",), ("tests/real/gpu/test_order.py",)),
        ],
    ]


def changed(base: str, files: Collection[str]) -> Lanes:
    def concerns(name: str) -> bool:
        folder = selection.FOLDERS[name]
        return selection.touches(files, folder.covers + folder.uses)

    needs_newest = concerns("simulated/published") or concerns("simulated/differential") or concerns("real/runner")
    more = [
        (ALL_MODELS, concerns("formal/proof")),
        (on_vllm(NEWEST, "--since", base), needs_newest),
        (ALL_CUDA, concerns("real/gpu")),
    ]
    return [
        [PROGRAMS, pytest("the tests that the change concerns", "--since", base, marker="not gpu and not published")],
        [LINT, *(stage for stage, is_concerned in more if is_concerned)],
    ]


def each_change() -> Lanes:
    return [
        [PROGRAMS, pytest("the short tests, the proof, a real restart", "--ci")],
        [
            LINT,
            on_vllm(NEWEST, "--ci"),
            Stage("the core models (TLC)", (*MODELS, "--ci")),
            Stage("the connector from CUDA to Mooncake", ("scripts/cuda.sh",), ("tests/real/gpu/test_connector.py",)),
        ],
    ]


def compare(minutes: int, *more: str) -> tuple[str, ...]:
    return ("./dev", "compare", "--vllm", NEWEST, f"--minutes={minutes}", f"--seed={selection.seed()}", *more)


def nightly() -> Lanes:
    generate = (
        "./dev",
        "generate",
        "--vllm",
        NEWEST,
        "--minutes=30",
        "--keep-going",
        "--lines",
        f"--seed={selection.seed()}",
    )
    return [
        [
            PROGRAMS,
            pytest("the short tests under pauses", "--ci", using=("-p", "tests.support.plugins.pauses")),
            pytest("the long tests", "--long", marker=f"{IN_VENV} and not e2e", jobs=3),
            pytest("real engines", "--long", marker="e2e and not release", jobs=1),
            *on_other_mooncakes(),
            Stage(f"fleets on Mooncake {MOONCAKE}, 20 minutes", compare(20, "--fleets", "--mooncake", MOONCAKE)),
        ],
        [
            LINT,
            ALL_MODELS,
            ALL_CUDA,
            on_vllm(NEWEST, "--deep"),
            Stage("the generated test, 30 minutes", generate),
            Stage("the differential test, 20 minutes", compare(20, "--no-fleets")),
            Stage("fleets, 20 minutes", compare(20, "--fleets")),
            Stage("mutation tests", ("scripts/mutation.sh",)),
        ],
    ]


def release() -> Lanes:
    """Each deep model is a stage, so that an interruption costs one model at most."""
    first, second = nightly()
    deep = [Stage(f"{check.name} (TLC)", (*MODELS, check.name)) for check in manifest.load() if check.deep]
    return [
        [*first, pytest("the README and the image", "--deep", marker="release", jobs=1), *deep[::2]],
        [
            *second,
            *(on_vllm(older, marker="vllm_interface") for older in OLDER),
            Stage("the differential test with the previous release", compare(10, f"--against={selection.PREVIOUS}")),
            Stage("lower bounds of the dependencies", ("scripts/lower_bounds.sh",)),
            *deep[1::2],
        ],
    ]


def begin(results: Results, commit: str, *, new_seed: bool, resume: bool) -> None:
    """Start `results` anew, unless they are of an interrupted run that may go on. Sets the seed of the run."""
    earlier = results.read()
    is_interrupted = earlier and "passed" not in earlier[-1]
    if resume and is_interrupted and earlier[0].get("commit") == commit and not commit.endswith("-dirty"):
        print(f"going on with the interrupted run; to start anew, delete {results.path}")
        os.environ[SEED_VARIABLE] = str(earlier[0]["seed"])
    else:
        if new_seed:
            os.environ.setdefault(SEED_VARIABLE, str(random.randrange(1, 1 << 30)))
        results.path.parent.mkdir(parents=True, exist_ok=True)
        results.path.unlink(missing_ok=True)
        results.add(commit=commit, seed=selection.seed())
    if selection.seed():
        print(f"generated tests and simulations have a new seed; repeat them with {SEED_VARIABLE}={selection.seed()}")


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./dev test", allow_abbrev=False)
    choice = parser.add_mutually_exclusive_group()
    for name in ("all", "nightly", "release"):
        choice.add_argument(f"--{name}", dest="set", action="store_const", const=name, default="quick")
    choice.add_argument("--changed", nargs="?", const="", metavar="COMMIT")
    options = parser.parse_args(argv)
    if options.changed is not None:
        options.set = "changed"
    return options


def main(argv: Sequence[str] | None = None) -> int:
    options = parse(argv)
    results, is_release = Results(RESULTS / f"{options.set}.jsonl"), options.set == "release"
    begin(results, selection.commit(), new_seed=is_release or options.set == "nightly", resume=is_release)
    if options.set == "changed":
        base = options.changed or selection.default_base()
        files = selection.changed_files(base)
        print(f"{len(files)} files differ from {base}")
        lanes = changed(base, files)
    else:
        lanes = {"quick": quick, "all": each_change, "nightly": nightly, "release": release}[options.set]()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        passed = Runner(results, set_up_s=float(os.environ.get("SET_UP_S", "0"))).run(lanes)
    except KeyboardInterrupt:
        print("interrupted; the same command goes on from here" if is_release else "interrupted")
        return 130
    results.add(passed=passed)
    return int(not passed)


if __name__ == "__main__":
    sys.exit(main())
