"""The chunkserver: the daemon that stores verified chunks in append-only segment files."""
