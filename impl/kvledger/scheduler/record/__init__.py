"""With `record_dir`, the engine records its requests for `kvledger plan`. `docs/formats.md` describes the record."""
