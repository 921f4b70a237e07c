"""With `record_dir`, the engine records its requests for `kvledger explain` and `kvledger plan`."""
