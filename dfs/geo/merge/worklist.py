"""A stack of things to check, which overflows into scratch space."""

from dfs.system import scratch


class Worklist[T]:
    """Drops duplicates among its recent elements only, so a repeated check must be harmless."""

    def __init__(self) -> None:
        self._recent: dict[T, None] = {}
        self._older = scratch.Scratch("CREATE TABLE pages (number INTEGER PRIMARY KEY, page)")
        self._pages = 0

    def __bool__(self) -> bool:
        return bool(self._recent or self._pages)

    def add(self, element: T) -> None:
        """Push an element."""
        self._recent[element] = None
        if len(self._recent) > scratch.IN_MEMORY:
            elements = list(self._recent)
            half = len(self._recent) // 2
            page = self._older.seal(elements[:half])
            self._older.execute("REPLACE INTO pages VALUES (?, ?)", self._pages, page)
            self._recent, self._pages = dict.fromkeys(elements[half:]), self._pages + 1

    def pop(self) -> T:
        """Remove the newest element and return it."""
        if not self._recent:
            self._pages -= 1
            (page,) = self._older.row("SELECT page FROM pages WHERE number = ?", self._pages)
            self._recent = dict.fromkeys(self._older.unseal(page))
        return self._recent.popitem()[0]
