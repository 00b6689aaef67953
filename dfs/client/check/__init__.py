"""Inspects a volume for an operator: its lost data, its clients and their locks."""
