"""kvledger's own metrics port and log line. vLLM's Rust front end drops the figures of connectors that it does not know."""
