"""Background repair and cleanup, which keep a node's data equal to that of its peers."""
