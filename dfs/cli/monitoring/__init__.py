"""The commands that observe, measure and diagnose a cluster."""
