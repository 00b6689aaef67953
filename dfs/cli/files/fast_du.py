"""`dfs du --fast`, which takes the sums of directories from a metadata node."""

from collections.abc import AsyncIterator, Sequence

from dfs.cli.display.progress_line import ProgressLine
from dfs.client.filesystem import FileSystem
from dfs.client.volumes.directory_sums import DirectoryTotals, SumsAnswer, SumsReader
from dfs.volume.directory_quotas import MAX_SUMS
from dfs.volume.items import DIR

WAIT = 3.0  # seconds after which older sums are better than none

# A path; its bytes, files and directories, with the directory itself; their age in seconds.
DirectoryUsage = tuple[bytes, tuple[int, int, int], float]


async def read_sums(
    fs: FileSystem, volume: str, inos: Sequence[int], wait: float = WAIT
) -> tuple[dict[int, DirectoryTotals], float]:
    """Return the sums of directories and their age, after the first count of the volume."""
    answer = await read_answer(fs, volume, inos, wait)
    return answer.sums or {}, answer.age


async def read_answer(
    fs: FileSystem, volume: str, inos: Sequence[int], wait: float = WAIT
) -> SumsAnswer:
    """Like `read_sums`, but return the whole answer."""
    with ProgressLine(f"counting volume {volume}"):
        return await SumsReader(fs.session.cluster, fs.session.volume).read_first(inos, wait=wait)


async def fast_usages(
    fs: FileSystem, volume: str, path: bytes, ino: int, depth: int
) -> AsyncIterator[DirectoryUsage]:
    """Like `dfs.client.paths.directory_usages`, but it lists only the first `depth` levels."""
    page: list[tuple[bytes, int]] = []
    wait = WAIT
    async for directory in _directories(fs, path, ino, depth):
        page.append(directory)
        if len(page) == MAX_SUMS or directory[1] == ino:  # which comes last
            sums, age = await read_sums(fs, volume, [*dict.fromkeys(n for _, n in page)], wait)
            for place, number in page:
                size, files, directories = sums[number]
                yield place, (size, files, directories + 1), age
            page = []
            wait = 0.0


async def _directories(
    fs: FileSystem, path: bytes, ino: int, depth: int
) -> AsyncIterator[tuple[bytes, int]]:
    """Yield the directories up to `depth` levels down, each after its subdirectories."""
    stack = [(path, ino, depth)]
    while stack:
        place, number, left = stack.pop()
        if not left:
            yield place, number
            continue
        stack.append((place, number, 0))
        for name, child in sorted(await _subdirectories(fs, number), reverse=True):
            stack.append((place.rstrip(b"/") + b"/" + name, child, left - 1))


async def _subdirectories(fs: FileSystem, ino: int) -> list[tuple[bytes, int]]:
    found: list[tuple[bytes, int]] = []
    handle = await fs.opendir(ino)
    cookie = 0
    try:
        while names := await fs.readdir_names(handle, cookie):
            found += [(name, child) for name, _, child, kind in names if kind == DIR]
            cookie = names[-1][1]
    finally:
        await fs.releasedir(handle)
    return found
