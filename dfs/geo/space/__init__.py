"""Transfers into a cluster that has little free space."""
