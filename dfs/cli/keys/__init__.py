"""The commands for the key-value store."""
