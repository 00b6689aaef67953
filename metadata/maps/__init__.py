"""Changes of the cluster map, and the data movement that follows them."""
