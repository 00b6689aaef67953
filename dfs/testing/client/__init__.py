"""Fakes, models and whole-cluster scenarios for the client library."""
