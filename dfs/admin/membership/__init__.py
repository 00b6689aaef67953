"""Creates a cluster, and adds, removes and recovers its nodes."""
