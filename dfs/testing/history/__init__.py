"""Simulates a year of automatic history on a small disk."""
