"""What a daemon knows and measures about the network between its machine and the other nodes."""
