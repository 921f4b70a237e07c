"""Variables that begin with DEFAULT_KVLEDGER_, through which the chart and Compose give their defaults."""

import pytest

from kvledger.errors import ConfigError
from kvledger.settings.loading import load_settings

NAME = "DEFAULT_KVLEDGER_START_WITHOUT_STORE"


def test_every_other_source_wins(tmp_path):
    file = tmp_path / "mooncake.json"
    file.write_text('{"start_without_store": false}')
    assert load_settings({}, {NAME: "true"}).start_without_store
    assert not load_settings({"start_without_store": False}, {NAME: "true"}).start_without_store
    for other in ({"KVLEDGER_START_WITHOUT_STORE": "false"}, {"MOONCAKE_CONFIG_PATH": str(file)}):
        assert not load_settings({}, {NAME: "true", **other}).start_without_store


def test_the_default_of_a_later_release_is_ignored_with_a_line():
    [line] = load_settings({}, {f"{NAME}_S": "5"}).ignored
    assert f"{NAME}_S" in line


@pytest.mark.parametrize("name", [NAME, "DEFAULT_KVLEDGER_SECRET_FLIE"])
def test_a_wrong_value_and_a_misspelt_secret_file_are_refused(name):
    with pytest.raises(ConfigError, match=name):
        load_settings({}, {name: "perhaps"})
