"""The key-value store: versioned values, called registers, on a quorum of replicas."""
