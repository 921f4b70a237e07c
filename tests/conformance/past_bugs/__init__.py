"""Bugs that connectors have really had, as a measure of the suite. README.md gives the method and the result."""
