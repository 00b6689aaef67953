"""The settings, quotas, links and user secrets of volumes."""
