"""The simulation of anti-entropy, hinted handoff and tombstone purging."""
