"""The `kvledger` command: its options, its output, and the checks that an operator runs. No engine imports this folder.

Calculations on recorded requests belong in `analysis/`.
"""
