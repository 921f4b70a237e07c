"""The threads of a rank."""
