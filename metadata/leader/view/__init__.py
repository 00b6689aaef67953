"""Serves the journal entries with which clients keep their views current."""
