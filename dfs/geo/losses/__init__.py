"""Finding the chunks that a cluster has lost, and repairing the files that use them."""
