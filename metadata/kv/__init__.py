"""Registers: versioned values on a quorum of nodes."""
