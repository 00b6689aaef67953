"""The client library. README.md has its invariants, and says where to start."""
