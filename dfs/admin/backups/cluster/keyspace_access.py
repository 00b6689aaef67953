"""Compares who can use a restored keyspace with who could use it when it was backed up."""

from collections.abc import Iterator, Mapping

from dfs.auth.grants import Grants
from dfs.cluster.keyspaces import Keyspace

_NO_GRANTS = Grants(b"")


def wider_access(
    saved: Keyspace, before: Mapping[str, Grants], restored: Keyspace, now: Mapping[str, Grants]
) -> Iterator[str]:
    """Describe each user whose present grants open keys that the user's saved grants did not."""
    for name, grants in now.items():
        earlier = before.get(name, _NO_GRANTS)
        if earlier.admin or grants.admin:  # An operator can read the backup's keys anyway.
            continue
        for verb, prefixes in (("write", grants.keys), ("read", grants.readable_keys)):
            granted = (prefix for prefix in prefixes if restored.overlaps(prefix))
            formerly = (saved.prefix + prefix[len(restored.prefix) :] for prefix in granted)
            if any(earlier.refuses_key(prefix, write=verb == "write") for prefix in formerly):
                yield (
                    f"user {name} can {verb} keys in {restored.name} that it could not {verb} in"
                    f" {saved.name} at the time of the backup: see `dfs user list`"
                )
                break
