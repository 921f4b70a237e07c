"""The one limit for waits of the tests."""

HANG_S = 60.0
"""A wait that lasts so long hangs. Only a failing test waits it out, so it is far above what a busy host needs."""
