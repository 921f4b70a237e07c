"""The folder on a disk, through the real connector and without a model. bench/README.md has the method."""
