"""Lets hard mounts wait out an outage instead of failing."""
