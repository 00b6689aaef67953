"""The modes of `dfs chmod`, compared with GNU chmod."""

import random
import stat
import subprocess

from dfs.client.posix.mode_change import ModeChange
from dfs.errors import InvalidArgument

FIXED = ["755", "0755", "00755", "2750", "0", "=755", "-6000", "+x=1", "=", "a-x+X", "g=u-w"]
INVALID = ["", "8", "17777", "u", "u+x,", "u+7", "+7+x", "g=uo", "g=ur", "755,u+x", "+x\n", " 7"]


def random_clause(rnd):
    text = "".join(rnd.sample("ugoa", rnd.randrange(3)))
    for _ in range(rnd.randint(1, 2)):
        letters = "".join(rnd.sample("rwxXst", rnd.randrange(4)))
        text += rnd.choice("+-=") + rnd.choice([letters, letters, rnd.choice("ugo")])
    return text


def test_modes_are_accepted_and_applied_as_by_gnu_chmod(tmp_path):
    rnd = random.Random(1)
    paths = [tmp_path / str(number) for number in range(12)]
    for file, directory in zip(paths[::2], paths[1::2], strict=True):
        file.touch()
        directory.mkdir()
    drawn = [",".join(random_clause(rnd) for _ in range(rnd.randint(1, 2))) for _ in range(150)]
    for text in FIXED + INVALID + drawn:
        umask = rnd.choice([0, 0o022, 0o077])
        before = {path: rnd.randrange(0o10000) for path in paths}
        for path, mode in before.items():
            path.chmod(mode)
        command = ["chmod", "--", text, *paths]
        gnu = subprocess.run(command, umask=umask, capture_output=True, check=False)
        try:
            change = ModeChange(text, umask)
        except InvalidArgument:
            assert gnu.returncode, text
            continue
        assert not gnu.returncode, text
        for path, mode in before.items():
            expected = stat.S_IMODE(path.stat().st_mode)
            assert change.apply(mode, is_dir=path.is_dir()) == expected, (text, oct(mode), umask)
            path.chmod(0o700)
