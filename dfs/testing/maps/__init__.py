"""Simulations of changes to the cluster map."""
