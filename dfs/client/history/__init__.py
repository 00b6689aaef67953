"""The history of a volume: reading, comparing and restoring its restore points."""
