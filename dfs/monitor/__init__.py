"""Health checks, and the poller that all views of a cluster's state share; see README.md."""
