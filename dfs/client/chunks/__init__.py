"""Writing chunks to the chunkservers and reading them back."""
