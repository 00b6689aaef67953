"""The simulation of chunkservers."""
