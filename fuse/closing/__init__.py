"""What becomes of the last changes of a mount: they are committed, or saved on the local disk."""
