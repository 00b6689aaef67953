"""Homes: where the changes of a volume get their order."""
