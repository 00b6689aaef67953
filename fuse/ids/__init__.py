"""Handlers that change the user IDs, the group IDs or the root directory that a mount shows."""
