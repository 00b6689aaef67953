"""The immutable sorted files of a store, with their indexes, filters and cache."""
