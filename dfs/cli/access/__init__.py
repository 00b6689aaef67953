"""The commands for users, access keys and contexts."""
