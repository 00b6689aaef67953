"""The stored form of a site's announcement."""

from pathlib import Path

from dfs.client.data.writing.site_updates import UpdateAnnouncement, announcement_key

GOLDEN = Path(__file__).parents[4] / "data/site-announcement-v1.txt"


def test_an_announcement_is_stored_as_in_the_golden_file():
    key, value = map(bytes.fromhex, GOLDEN.read_text().split())
    announcement = UpdateAnnouncement(ctime=10**18, dataver=3, sid=7)
    assert (announcement_key(1000), announcement.encode()) == (key, value)
    assert UpdateAnnouncement.decode(value) == announcement
