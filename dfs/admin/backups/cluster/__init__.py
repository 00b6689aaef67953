"""Backups of a whole cluster: all volumes, and the records that belong to no volume."""
