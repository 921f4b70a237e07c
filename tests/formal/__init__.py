"""The tests of the TLA+ model and its proof, and the tests that tie the code to that model."""
