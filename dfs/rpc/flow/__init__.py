"""The bytes on connections: which one carries them, whether they move, and whether it is dead."""
