"""Saves, through staging memory or straight from KV blocks."""
