"""Keeps a request's prefix in the store for a time that the request or a router has asked for."""
