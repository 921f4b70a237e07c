"""pytest plugins that decide how tests run. `tests/conftest.py` decides which tests run."""
