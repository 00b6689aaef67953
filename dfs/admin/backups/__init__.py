"""Scheduled snapshots and backups: policies, the runner, and the backups in a target."""
