"""The intent log, which holds a lease holder's synced changes until they are in the journal."""
