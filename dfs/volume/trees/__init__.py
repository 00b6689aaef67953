"""Reads, builds, compares and caches the prolly trees that hold a volume's items."""
