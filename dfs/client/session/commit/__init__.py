"""Takes a session's transactions to the journal and makes them durable."""
