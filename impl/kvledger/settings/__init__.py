"""The settings, where each value comes from, and the supported releases."""

NAME = "MooncakeLedgerConnector"
