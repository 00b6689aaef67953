"""Test suites that the real and the simulated implementation of an interface both pass."""
