"""Tunes how a process allocates, shares and frees memory."""
