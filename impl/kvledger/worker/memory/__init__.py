"""A rank's memory: where the bytes of a block lie, staging memory, and the copies and checksums between them."""
