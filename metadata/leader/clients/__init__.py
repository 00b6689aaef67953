"""Identifies, admits, lists and evicts the sessions of a volume's clients."""
