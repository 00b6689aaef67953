"""What a daemon measures about the network between its machine and the other nodes."""
