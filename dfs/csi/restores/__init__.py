"""Fills new claims from backups and from history. ../README.md explains the protocol."""
