"""Restores what is left of a damaged chain of backups; see "Damage" in ../README.md."""
