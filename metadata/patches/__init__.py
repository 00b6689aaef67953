"""Stores the versions of a tree node as patches of a shared base."""
