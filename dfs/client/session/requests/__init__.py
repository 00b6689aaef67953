"""Single requests to a volume's leader, such as a checkpoint, a flush or a deletion."""
