"""The link between the two engines of a pair, and stand-ins for the libraries that connectors use for it."""
