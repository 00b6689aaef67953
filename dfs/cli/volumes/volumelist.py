"""Formats volumes as text and as JSON."""

from typing import TYPE_CHECKING, TypedDict

from dfs.base.formatting import count, human_size, local_time, printable
from dfs.base.ids import scheme_in
from dfs.cli.display.tables import table_lines
from dfs.csi.names import own_record
from dfs.volume.block import fs_type_of
from dfs.volume.records.params import VolumeParams, as_volume_params

if TYPE_CHECKING:
    from dfs.client.registry import VolumeInfo
    from dfs.client.volumes.usage import VolumeUsage
    from dfs.cluster.map import ClusterMap


class VolumeEntryJson(TypedDict):
    """The JSON form of a registry entry."""

    name: str
    id: str
    state: str
    claim: str | None
    params: VolumeParams


class VolumeUsageJson(TypedDict):
    """Usage and quotas. Unknown values and absent quotas are None."""

    bytes: int | None
    inodes: int | None
    quota_bytes: int | None
    quota_files: int | None


def copies_in_words(number: int) -> str:
    """Describe a redundancy class, as in `3 copies` or `erasure coding 4+2`."""
    if scheme := scheme_in(number):
        return f"erasure coding {scheme}"
    return "1 copy" if number == 1 else f"{number} copies"


def quota_in_words(size: int | None, files: int | None) -> str:
    """The limits of a volume, or that it has none."""
    limits = [human_size(size)] if size else []
    limits += [count(files, "inode")] if files else []
    return ", ".join(limits) or "none"


def table(
    found: "list[tuple[VolumeInfo, VolumeUsage | None]]",
    health: dict[str, str] | None = None,
    held: dict[str, int] | None = None,
) -> list[str]:
    """Return the lines of `dfs volume list`.  `?` means unknown, and `-` means no limit.

    `held` has the bytes that quotas count, by name. They take the place of the file sizes.
    """
    has_claims = any(claim_of(entry) for entry, _ in found)
    has_blocks = any(fs_type_of(entry.params) for entry, _ in found)
    # The padding of the headings gives the numbers a minimum width.
    head = f"{'size':>10}", f"{'quota':>10}", f"{'inodes':>8}", f"{'quota':>8}"
    rows = [["name", "copies", *head, *[" block"] * has_blocks, *[" claim"] * has_claims, " made"]]
    for entry, used in found:
        numbers = ["?"] * 4
        if used is not None:
            numbers = [
                human_size((held or {}).get(entry.name, used.bytes)),
                human_size(used.quota_bytes) if used.quota_bytes else "-",
                str(used.inodes),
                str(used.quota_inodes or "-"),
            ]
        state = (health or {}).get(entry.name, "") if entry.state == "created" else entry.state
        state = "" if state in ("", "healthy") else f"  ({state})"
        made = local_time(entry.params["created"]) if "created" in entry.params else "-"
        redundancy = copies_of(entry, used)
        copies = str(scheme_in(redundancy) or redundancy)
        claim = [f" {printable(claim_of(entry) or '-')}"] * has_claims
        block = [f" {fs_type_of(entry.params) or '-'}"] * has_blocks
        rows.append([entry.name, copies, *numbers, *block, *claim, f" {made}{state}"])
    return table_lines(rows, right=range(1, 6), gap=" ")


def claim_of(entry: "VolumeInfo") -> str | None:
    """Return NAMESPACE/NAME of the Kubernetes claim for which a volume was created."""
    return own_record(entry.name, entry.params).get("claim") or None


def with_default_copies(entry: "VolumeInfo", cluster: "ClusterMap") -> "VolumeInfo":
    """Replace the cluster's replica count as of the volume's creation with the current one."""
    from dfs.cluster.map import CHUNK

    current = {"n": cluster.copies(CHUNK), "w": min(cluster.w, cluster.copies(CHUNK))}
    params = {k: current.get(k, v) for k, v in entry.params.items()}
    return entry._replace(params=as_volume_params(params))


def copies_of(entry: "VolumeInfo", used: "VolumeUsage | None") -> int:
    """Return the current redundancy class, or the registered one if the usage is unknown."""
    number = entry.params.get("copies", 0) if used is None else used.copies
    return int(number or entry.params["n"])


def usage_as_dict(used: "VolumeUsage | None") -> VolumeUsageJson:
    """Return usage and quotas for JSON."""
    if used is None:
        return {"bytes": None, "inodes": None, "quota_bytes": None, "quota_files": None}
    return {
        "bytes": used.bytes,
        "inodes": used.inodes,
        "quota_bytes": used.quota_bytes or None,
        "quota_files": used.quota_inodes or None,
    }


def entry_as_dict(info: "VolumeInfo") -> VolumeEntryJson:
    """Return the JSON form of a registry entry."""
    return {
        "name": info.name,
        "id": info.volume_id.hex(),
        "state": info.state,
        "claim": claim_of(info),
        # The registered quotas and replication factor may be outdated.
        "params": as_volume_params(
            {k: v for k, v in info.params.items() if k != "copies" and not k.startswith("quota_")}
        ),
    }
