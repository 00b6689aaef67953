"""The past of a volume: the states of it that are kept, what changed between them, restoring."""
