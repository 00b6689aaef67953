"""The simulation of the key-value store."""
