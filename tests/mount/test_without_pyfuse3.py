"""Mounts where pyfuse3 is not installed, as it needs a compiler."""

import os

import pytest

pytestmark = [
    pytest.mark.mount,
    pytest.mark.kernel_transport("needs none of pyfuse3"),
    pytest.mark.full,
]


def test_only_the_pyfuse3_transport_needs_pyfuse3(sides, tmp_path, monkeypatch):
    sides.mount("posix")  # the volume is there
    (tmp_path / "pyfuse3.py").write_text("raise ImportError('none here')")
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    monkeypatch.setitem(sides.cluster.env, "PYTHONPATH", path)
    where = tmp_path / "m"
    sides.cluster.mount("posix", where, "--acls", "--map-uid", "1:2")
    (where / "d").mkdir()
    with (where / "d" / "f").open("wb") as f:
        f.write(b"x" * 100_000)
    (where / "d" / "f").rename(where / "d" / "g")
    os.chown(where / "d" / "g", 1, 1)
    with pytest.raises(FileNotFoundError):
        (where / "d" / "f").stat()
    assert [(e.name, e.stat().st_uid) for e in os.scandir(where / "d")] == [("g", 1)]
    assert os.statvfs(where).f_namemax == 255
    sides.cluster.umount(where)
    result = sides.cluster.dfs("mount", "--transport=pyfuse3", "posix", where, check=False).stderr
    assert "--transport pyfuse3 needs pyfuse3 (none here): install the extra `mount`" in result
