"""Commands hold only a bounded part of a directory in memory."""

import os
from dataclasses import asdict

import pytest

from dfs.base.clock import SystemClock
from dfs.base.ids import ROOT_INO
from dfs.cli.common.invocation import echo_json
from dfs.cli.display import json_array
from dfs.cli.files.sync_report import SyncPrinter
from dfs.client import paths
from dfs.client.posix.attributes import Attr
from dfs.client.transfer import sync
from dfs.client.transfer.globs import glob_matches
from dfs.client.transfer.job import SyncJob, SyncOptions
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.tree import TreeEntry
from tests.unit.client.support import filesystem, new_leader
from tests.unit.client.tiny_pages import count_instances, use_tiny_pages

NAMES = sorted(b"%d" % n for n in range(150))


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    use_tiny_pages(monkeypatch, 4)


async def test_walks_and_patterns_are_sorted_and_hold_few_entries():
    async with filesystem(new_leader()) as fs:
        for name in NAMES:
            last = await fs.mkdir(ROOT_INO, name, 0o755)
        alive, found = count_instances(Attr), []
        async for path, _ in paths.walk(fs, b"", await fs.getattr(ROOT_INO)):
            found.append(path)
            assert alive() < 30
        assert found == [b"", *NAMES]
        for name, (path, _) in zip(NAMES, await glob_matches(fs, b"/**/**"), strict=True):
            assert path == b"/" + name
            assert alive() < 30
        assert await paths.path_of(fs, last.ino) == b"/" + NAMES[-1]


async def test_inodes_are_read_in_order_and_a_replaced_name_is_still_listed(monkeypatch):
    async with filesystem(new_leader(), hash_bits=3) as fs:
        for name in NAMES[:20]:
            await paths.write_path(fs, name, b"")
        release, found = fs.releasedir, []

        async def change_after_the_names(handle):
            await release(handle)
            await paths.write_path(fs, b"new", b"new")
            await fs.rename(ROOT_INO, b"new", ROOT_INO, NAMES[0])
            await fs.unlink(ROOT_INO, NAMES[19])

        monkeypatch.setattr(fs, "releasedir", change_after_the_names)
        await paths.visit_directory(fs, ROOT_INO, 20, found.append)
        assert [name for name, _ in found] == NAMES[:19]
        assert found[0][1].size == 3


@pytest.mark.realtime
async def test_sync_holds_few_files_directories_links_and_extras(tmp_path, monkeypatch):
    monkeypatch.setattr(sync, "LOOKAHEAD", 2)
    source, target = tmp_path / "source", tmp_path / "target"
    for name in map(os.fsdecode, NAMES):
        (source / name).mkdir(parents=True)
        (target / f"extra{name}").mkdir(parents=True)
        (source / f"file{name}").touch()
        os.link(source / f"file{name}", source / f"link{name}")
    alive, counts = count_instances(TreeEntry), []
    printer = SyncPrinter("sync", verbose=False, as_json=False)
    printer.changed = lambda *_: counts.append(alive())
    job = SyncJob(
        *(LocalTree(bytes(p)) for p in (source, target)), SyncOptions(delete=True), printer
    )
    await sync.TreeSync(job, SystemClock()).run([bytes(source)], bytes(target))
    assert sorted(os.listdir(target)) == sorted(os.listdir(source))
    assert {path.stat().st_nlink for path in target.glob("link*")} == {2}
    assert 0 < max(counts) < 100


@pytest.mark.parametrize("length", [0, 2, 5])
def test_json_in_pages_has_the_same_text(length, capsys, monkeypatch):
    monkeypatch.setattr(json_array, "PAGE", 2)
    printer = SyncPrinter("sync", verbose=True, as_json=True)
    changes = [{"action": "copy", "path": f"\n]{n}"} for n in range(length)]
    for change in changes:
        printer.changed(**change)
    json_array.echo_json_items(changes)
    printer.finish()
    paged = capsys.readouterr().out
    echo_json(changes)
    echo_json(asdict(printer.totals) | {"changes": changes})
    assert paged == capsys.readouterr().out
