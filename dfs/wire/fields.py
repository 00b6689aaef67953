"""Common types for the fields of requests. Each carries the check that a server applies."""

from typing import Annotated

from dfs.base.ids import SessionId
from dfs.wire.arguments import BYTES, FLAG, SECONDS, blob, many, number, text

COUNT = number()
INT = number(-(1 << 63))
HASH = blob(32)
ID = blob(16)

Count = Annotated[int, COUNT]
Sid = Annotated[SessionId, COUNT]
Integer = Annotated[int, INT]
Seconds = Annotated[float, SECONDS]
Flag = Annotated[bool, FLAG]
Text = Annotated[str, text()]
Bytes = Annotated[bytes, BYTES]
Hash = Annotated[bytes, HASH]
Id = Annotated[bytes, ID]
VolumeIds = Annotated[tuple[bytes, ...], many("volume ids", ID)]
