"""A list that overflows into a temporary database; see `dfs.system.scratch`."""

from collections.abc import Iterable, Sequence

from dfs.system import scratch


class ScratchList[T](Sequence[T]):
    """A sequence that changes only at its end. An iteration also sees what is appended meanwhile.

    The values are sealed on disk, in a database that is freed together with the list.
    """

    def __init__(self, values: Iterable[T] = ()) -> None:
        self._scratch = scratch.Scratch("CREATE TABLE pages (number INTEGER PRIMARY KEY, page)")
        self._page_size = scratch.PAGE
        self._pages = 0
        self._recent: list[T] = []  # the values after the pages
        self._last_read: tuple[int, list[T]] = -1, []
        self.extend(values)

    def __len__(self) -> int:
        return self._pages * self._page_size + len(self._recent)

    def __getitem__(self, index: int) -> T:  # type: ignore[override]  # It has no slices.
        if index < 0:
            index = range(len(self))[index]
        number, at = divmod(index, self._page_size)
        if number < self._pages:
            return self._read(number)[at]
        return self._recent[index - self._pages * self._page_size]

    def append(self, value: T) -> None:
        """Add a value at the end."""
        self._recent.append(value)
        if len(self._recent) >= scratch.IN_MEMORY + self._page_size:
            page = self._scratch.seal(self._recent[: self._page_size])
            self._scratch.execute("REPLACE INTO pages VALUES (?, ?)", self._pages, page)
            del self._recent[: self._page_size]
            self._pages += 1

    def extend(self, values: Iterable[T]) -> None:
        """Add values at the end."""
        for value in values:
            self.append(value)

    def pop(self) -> T:
        """Remove the last value and return it. Raises `IndexError`."""
        if self._pages and not self._recent:
            self._pages -= 1
            self._recent = self._read(self._pages)
            self._last_read = -1, []
        return self._recent.pop()

    def _read(self, number: int) -> list[T]:
        if self._last_read[0] != number:
            (page,) = self._scratch.row("SELECT page FROM pages WHERE number = ?", number)
            self._last_read = number, self._scratch.unseal(page)
        return self._last_read[1]
