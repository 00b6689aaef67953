"""The rules by which a cluster plans, amends and completes a change of its members."""
