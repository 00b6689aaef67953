"""Keeps a session's view of the volume current by following the journal."""
