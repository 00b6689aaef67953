"""The scenarios that use the real client, and judge keys only by calls and results."""
