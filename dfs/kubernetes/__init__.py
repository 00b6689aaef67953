"""Sets a cluster up inside Kubernetes; see README.md."""
