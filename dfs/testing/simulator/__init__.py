"""The simulated environment: network, disks, processes and a seeded scheduler."""
