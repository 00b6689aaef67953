"""Brings the requests for a volume to its leader, and replaces a leader that has failed."""
