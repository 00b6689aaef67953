"""Applying or saving the acknowledged changes of a client that has lost its write lease."""
