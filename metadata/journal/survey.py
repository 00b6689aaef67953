"""Reads a node's journal log without changing it, for the report before a forced recovery."""

from pathlib import Path
from typing import NamedTuple

from dfs.base.ids import MAP_JOURNAL
from dfs.errors import Corrupt
from dfs.metadata.journal.format import HEADER, parse
from dfs.metadata.journal.records import (
    BASE,
    ENDED,
    ENTRY,
    F_BASE_GENESIS,
    F_KIND,
    F_PAYLOAD,
    F_SEQ,
)
from dfs.system.vfs import pathcheck
from dfs.volume import entries
from dfs.volume.records.entry_types import unpack_genesis


class JournalEnd(NamedTuple):
    """The newest entry that a node has of one volume."""

    name: str  # that the volume was created with
    seq: int
    time_ns: int


def survey(directory: Path) -> dict[bytes, JournalEnd]:
    """The journals in a metadata directory, by volume id; its daemon may be running.

    Raises `Corrupt` if the log is damaged, and `OSError`.
    """
    names: dict[bytes, str] = {}
    newest: dict[bytes, tuple[int, bytes]] = {}  # (seq, payload)
    ended: set[bytes] = {MAP_JOURNAL}
    paths = sorted(pathcheck.matching(directory / "journals", "*.log"))
    for path in paths:
        data = path.read_bytes()
        if path == paths[-1] and len(data) <= HEADER.size:
            continue  # created just before a crash
        try:
            records, _ = parse(data, int(path.stem), last=path == paths[-1])
        except Corrupt as e:
            raise Corrupt(f"journal log {path} {e}: recover from another node") from e
        for volume, record, _, _ in records:
            if record == ENDED or volume in ended:
                ended.add(volume)
            elif record[F_KIND] == BASE:
                names[volume] = _name(record[F_BASE_GENESIS])
            elif record[F_KIND] == ENTRY:
                seq = record[F_SEQ]
                payload = record[F_PAYLOAD]
                if seq == 1:
                    names[volume] = _name(payload)
                newest_seq, _ = newest.get(volume, (0, b""))
                if seq >= newest_seq:
                    newest[volume] = seq, payload
    return {
        volume: JournalEnd(names.get(volume, ""), seq, entries.decode(payload).stamp)
        for volume, (seq, payload) in newest.items()
        if volume not in ended
    }


def _name(genesis: bytes) -> str:
    params = unpack_genesis(genesis).params
    return str(params.get("name", ""))
