"""The types of what a volume stores beside its items: entries, sessions and parameters."""
