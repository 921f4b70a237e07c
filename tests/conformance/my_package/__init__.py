"""The connector that the commands of conformance/README.md name."""
