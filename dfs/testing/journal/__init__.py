"""Simulations of the replicated journal."""
