"""The disk tier, through the real connector and without a model: `folder` in runs.py, and `disk_hit` in hits.py."""
