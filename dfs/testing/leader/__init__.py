"""Simulations of a volume's leader: commits, write leases, intents and session recovery."""
