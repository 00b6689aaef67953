"""Simulations of the garbage collector."""
