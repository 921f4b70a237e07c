"""kvledger as a package: installed outside the checkout, and with its source gone."""

import shutil

import pytest

from tests.support.installed import bf16_model, environment_without_kvledger, serving
from tests.support.new_user import clone_with_changes
from tests.support.printed import ROOT
from tests.support.tiny_servers import assert_store_hits_equal, fill_store

pytestmark = [pytest.mark.release, pytest.mark.deep]

INSTALLS = {
    "wheel": "pip wheel --no-deps -w ~/wheels . && pip install ~/wheels/kvledger-*.whl",
    "git URL": f"pip install 'kvledger @ git+file://localhost{ROOT}'",
}


@pytest.mark.parametrize("source", INSTALLS)
def test_the_installed_package_hits_after_a_restart(source, tmp_path, request):
    terminal, model = environment_without_kvledger(tmp_path / "home"), bf16_model(tmp_path / "model")
    clone_with_changes(terminal.clone)
    terminal.run(INSTALLS[source])
    shutil.rmtree(terminal.clone)
    terminal.clone.mkdir()
    found = terminal.run("command -v kvledger; python -c 'import kvledger; print(kvledger.__file__)'").split()
    assert [path.startswith(f"{terminal.home}/env/") for path in found] == [True, True], found

    request.addfinalizer(lambda: terminal.run("kvledger store stop", exit_code=None))
    with serving(terminal, model) as served:
        own_hits = fill_store(served)
    with serving(terminal, model) as served:
        assert_store_hits_equal(served, own_hits, model.dtype)
