"""What both daemons share: life cycle, data directory, background workers and metrics."""
