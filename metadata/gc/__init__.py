"""The garbage collector, which deletes unreferenced chunks and tree nodes; see README.md."""
