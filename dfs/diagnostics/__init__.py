"""Tools for finding the cause of a problem: local checks, a support bundle and a benchmark."""
