"""The simulation of the gossip protocol."""
