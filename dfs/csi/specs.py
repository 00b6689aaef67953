"""What a CreateVolume request asks for, and whether an existing volume satisfies it."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from dfs.client.registry import SEALED_KEY, VolumeInfo
from dfs.csi import messages
from dfs.csi.block import rules as block_rules
from dfs.csi.names import (
    ACCESS_MODES,
    CLUSTER,
    FILLED,
    LINKS,
    RECORD,
    RESTORE,
    CsiRecord,
    describe_kind,
    dfs_name,
    linked_name,
    stored_record,
)
from dfs.csi.protocol import text_fields
from dfs.csi.refusal import invalid
from dfs.csi.requests import (
    DATABASE_POLICY,
    RequestedLinks,
    RequestedSize,
    access_modes,
    check_site_access,
    claim,
    is_for_database,
    needs_sharing,
    parameters,
    require_fields,
)
from dfs.csi.schema import ReceivedAs
from dfs.errors import AlreadyExists
from dfs.volume import retention
from dfs.volume.block import BLOCK, fs_type_of
from dfs.volume.parameters import stored_limit

SHARED: Final = "shared"  # a key of `RECORD` and of the volume context; see `needs_sharing`


@dataclass(frozen=True, slots=True)
class CsiVolumeSpec:
    """A parsed CreateVolume request."""

    name: str  # in dfs
    given: str  # the orchestrator's name
    room: RequestedSize
    params: dict[str, Any]
    source: str  # "volume ID", "snapshot ID", or "" for an empty volume
    claim: str
    shared: bool = False  # see `needs_sharing`
    links: RequestedLinks = field(default_factory=RequestedLinks)
    modes: tuple[str, ...] = ()
    is_database: bool = False
    block: str = ""  # the type of a block volume
    restore: Mapping[str, str] = field(default_factory=dict)  # see `RESTORE`
    filled: str = ""  # see `FILLED`
    cluster: str = ""  # see `CLUSTER`

    @classmethod
    def of(cls, request: messages.CreateVolumeRequest) -> CsiVolumeSpec:
        """Parse a request; raises `Refused`."""
        require_fields(request, "name", "volume_capabilities")
        block = block_rules.requested_type(request)
        shared = needs_sharing(request.volume_capabilities)
        source = ""
        if request.HasField("volume_content_source"):
            content = request.volume_content_source
            source = f"{content.WhichOneof('type')} {_source_of(content)}"
        links = RequestedLinks.of(request.parameters)
        claimed = claim(request.parameters)
        if links.site:
            check_site_access(request.volume_capabilities)
        if links.join and source:
            raise invalid(f"a joining site gets its files from {links.join}: omit the data source")
        if any(links) and "/" not in claimed:
            raise invalid(
                "a volume in several clusters is named after its claim: start the provisioner with"
                " --extra-create-metadata"
            )
        room = RequestedSize.of(request)
        if block and (room.size or not source):  # Otherwise a clone has the size of its source.
            room = block_rules.fitted_size(block, room)
        return cls(
            linked_name(claimed) if any(links) else dfs_name(request.name),
            request.name,
            room,
            {
                **parameters(request.parameters),
                **parameters(request.mutable_parameters, mutable=True),
            },
            source,
            claimed,
            shared,
            links,
            access_modes(request.volume_capabilities),
            # An image is overwritten in place, like the files of a database.
            bool(block) or is_for_database(request.volume_capabilities),
            block,
        )

    def with_default_policy(self, there: VolumeInfo | None) -> CsiVolumeSpec:
        """Give a database its retention policy, unless the request names one.

        `there` is the result of an earlier attempt. That attempt decides, because an upgrade may
        have changed the driver or the class since.
        """
        applies = self.is_database
        if there is not None:
            applies = there.params.get(retention.PARAMETER) == DATABASE_POLICY
        default = {retention.PARAMETER: DATABASE_POLICY} if applies else {}
        return replace(self, params=default | self.params)

    def check(self, there: VolumeInfo) -> None:
        """Raise `AlreadyExists` unless the existing volume matches this request."""
        record = stored_record(there.params)
        params = there.params
        why = ""
        if record.get("name") != self.given:
            why = "it was not created for this request"
            if any(self.links):
                why += ": bind the claim to it with a static PersistentVolume, or delete it"
        elif RequestedLinks(**record.get(LINKS, {})) != self.links:
            why = "it was made with other sites or mirrors"
        elif record.get("source") != self.source:
            why = f"it was made from {record.get('source') or 'nothing'}"
        elif fs_type_of(params) != self.block:
            why = f"it is {describe_kind(fs_type_of(params))}"
        elif not self.room.fits(size := stored_limit(params.get("quota_bytes"))):
            why = f"its size is {size} bytes"
        elif self.shared and not record.get(SHARED):
            why = "it was made for other access modes"
        elif (SEALED_KEY in self.params) > (SEALED_KEY in params):
            why = "it is not encrypted"
        elif FILLED not in record and any(  # A restored volume has the settings of its source.
            params.get(name, default) != self.params.get(name, default)
            for name, default in (("copies", 0), ("compress", True), ("acls", True))
            # A clone or a joining site inherits the parameters that the request omits.
            if name in self.params or not (self.source or self.links.join)
        ):
            why = "it has other parameters"
        if why:
            raise AlreadyExists(f"volume {there.name} exists, and {why}")

    def registered(self) -> dict[str, object]:
        """Return the parameters to store in the volume registry."""
        record: CsiRecord = {"name": self.given, "source": self.source, "claim": self.claim}
        if self.claim and self.modes:
            record[ACCESS_MODES] = self.modes
        if self.shared:
            record[SHARED] = True
        if any(self.links):
            record[LINKS] = self.links._asdict()
        if self.cluster:
            record[CLUSTER] = self.cluster
        if self.restore:
            record[RESTORE] = self.restore
        if self.filled:
            record[FILLED] = self.filled
        size = {"quota_bytes": self.room.size} if self.room.size else {}
        block = {BLOCK: self.block} if self.block else {}
        return {**self.params, **size, **block, RECORD: record}


def _source_of(content: ReceivedAs[messages.VolumeContentSource]) -> str:
    fields = text_fields(content)
    if content.WhichOneof("type") == "snapshot":
        found = fields["snapshot"].get("snapshot_id")
    else:
        found = fields.get("volume", {}).get("volume_id")
    if not found:
        raise invalid("volume_content_source names nothing")
    return found
