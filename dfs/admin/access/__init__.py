"""Manages users, access keys and the credentials of nodes and operators."""
