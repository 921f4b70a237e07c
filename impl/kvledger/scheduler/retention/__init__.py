"""Keeps the prefix of a request in the store for a time. In the model this only makes evictions rarer."""
