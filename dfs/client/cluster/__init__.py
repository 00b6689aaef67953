"""What a client finds out about the cluster as a whole: time, zones and redundancy."""
