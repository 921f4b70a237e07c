"""The rule finds features that a later vLLM may add."""

from dataclasses import field, make_dataclass

import pytest

from kvledger.cache.token_data import token_data_features


def section(**values):
    """All defaults are False."""
    return make_dataclass("Section", [(name, object, False) for name in values])(**values)


@pytest.mark.parametrize(
    ("name", "value", "optional", "found"),
    [
        ("model_config", section(enable_return_states=True), True, ["model_config.enable_return_states"]),
        ("model_config", section(enable_return_states=False, return_sampling_mask=True), True, []),
        ("aux_output_config", section(enabled=True), False, ["aux_output_config"]),
        ("aux_output_config", section(enabled=False, compress=True), False, []),
        ("new_config", section(layers=3), True, ["new_config"]),
        ("new_config", None, True, []),
        ("new_config", section(capture=True), False, ["new_config"]),
        ("new_config", section(capture=False), False, []),
    ],
)
def test_a_feature_counts_if_it_is_on_and_not_known_to_be_harmless(name, value, optional, found):
    config = make_dataclass("Config", [(name, object, field(default=None) if optional else field())])(value)
    assert list(token_data_features(config)) == found
