"""Small helper processes for what the mount process must not do to its own mount."""
