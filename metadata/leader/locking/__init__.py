"""Grants the file locks of a volume, and restores them after a failover."""
