"""The scheduler of all chunk transfers of a client."""
