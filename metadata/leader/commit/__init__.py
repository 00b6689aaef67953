"""The requests, checks and batches from which the leader forms journal entries."""
