"""Names for the parts of a register, which is the stored state of one KV key.

`dfs.metadata.kv.versions` defines the format. An *actor* is a writer, and `hlc` is the time of a
write on its hybrid logical clock. *Siblings* are values of concurrent writes.
"""

from dfs.metadata.kv import versions


def first_write(actor, *, hlc, value, origin=None):
    """The register after one write to a new key."""
    return versions.put(versions.EMPTY, (), actor, hlc, value, origin)


def vector_of(register):
    """The version vector: (actor, hlc) of the newest write that it has seen from each actor."""
    return register[0]


def siblings_of(register):
    """(actor, hlc, value) for each current value, the newest first."""
    return register[1]


def values_of(register):
    return [value for _actor, _hlc, value in siblings_of(register)]
