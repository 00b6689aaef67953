"""The scenario in which several mounts work in the same directories."""
