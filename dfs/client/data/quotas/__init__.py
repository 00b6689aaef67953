"""Enforces the quotas of volumes and directories before writes are committed."""
