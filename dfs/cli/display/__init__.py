"""How commands print results, errors and progress."""
