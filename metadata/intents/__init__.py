"""The intent log: what the holder of a delegation has synced, until its journal has it."""
