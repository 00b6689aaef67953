"""Clusters of real nodes in one process, on the simulated network and disks."""
