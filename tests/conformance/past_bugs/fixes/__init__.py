"""The cases, by connector."""
