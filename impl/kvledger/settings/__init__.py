"""The settings, where each value comes from, where the KV then lives, and the supported releases."""

NAME = "MooncakeLedgerConnector"
