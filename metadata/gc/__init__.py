"""The collector: gives back the space of what nothing names any more; see README.md here."""
