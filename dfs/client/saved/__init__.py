"""The uncommitted changes of a client that has had to end. README.md has the design."""
