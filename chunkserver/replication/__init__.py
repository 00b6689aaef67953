"""The workers that verify chunks and bring them to the servers that should hold them."""
