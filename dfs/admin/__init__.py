"""Cluster administration as a library. It has no command line and prints nothing."""
