"""Sites in memory, with file operations by path."""

import re
from itertools import count

from dfs.base.ids import ROOT_INO
from dfs.client import states
from dfs.client.data.contents import FileContents
from dfs.client.posix import attributes
from dfs.client.posix.namespace import Caller, Namespace
from dfs.geo.merge.replica import SHARED, SiteReplica
from dfs.geo.merge.state import SiteActor
from dfs.geo.policy import ConflictPolicy, parse_rules
from dfs.testing.geo.memory_site import SALT, MemoryObjects, MemoryTrees, MemoryVolume, finish
from dfs.volume import extents
from dfs.volume.items import DIR, REG

NAMES = Namespace(SALT)


class Site:
    def __init__(self, name, objects, clock, policy, encrypted):
        self.volume, self.store = MemoryVolume(name, objects), MemoryTrees(objects)
        actor = SiteActor(name.encode().ljust(8), name)
        self.replica = SiteReplica(self.store, actor, policy, None if encrypted else objects)
        self.objects, self.now = objects, clock

    def ino(self, path):
        ino = ROOT_INO
        for name in filter(None, path.encode().split(b"/")):
            ino = (NAMES.find(self.volume.view.begin(), ino, name) or (0, 0))[1]
        return ino

    def at(self, path):
        directory, _, name = path.rpartition("/")
        return self.ino(directory), name.encode()

    def run(self, operation, *args, **options):
        return self.volume.run(lambda txn: operation(txn, *args, **options))

    def make(self, path, kind=DIR, mode=0o755, **options):
        new = self.volume.new_ino(), Caller(), self.now()
        return self.run(NAMES.create, *self.at(path), kind, mode, *new, **options).ino

    def write(self, path, text, piece=0):
        """Replace the content in place; with `piece`, as chunk extents of that size."""
        ino, data = self.ino(path) or self.make(path, REG, 0o644), text.encode()
        contents, new = FileContents(NAMES, clear_privileges=False), [extents.inline(0, data)]
        if piece:
            chunk, starts = finish(self.objects.write(data)), range(0, len(data), piece)
            new = [extents.in_chunk(at, piece, chunk, at, len(data)) for at in starts]
        self.run(contents.truncate, ino, 0, self.now())
        self.run(contents.write, ino, self.inode(path), new, self.now(), scan=True)

    def append(self, path, text):
        self.write(path, self.files().get(path, "") + text)

    def inode(self, path):
        return self.run(attributes.get_inode, self.ino(path))

    def do(self, script):
        """Run commands such as `write a one; mv a b`."""
        for command, path, *more in map(str.split, filter(None, script.split(";"))):
            match command:
                case "write":
                    self.write(path, *more)
                case "mkdir":
                    self.make(path)
                case "mv":
                    self.run(
                        NAMES.rename, *self.at(path), *self.at(*more), self.now(), lambda _: False
                    )
                case "ln":
                    self.run(NAMES.link, self.ino(path), *self.at(*more), self.now())
                case "rm":
                    self.run(NAMES.unlink, *self.at(path), self.now(), lambda _: False)
                case "rmdir":
                    self.run(NAMES.rmdir, *self.at(path), self.now())
                case "chmod":
                    self.run(attributes.set_attr, self.ino(path), self.now(), mode=int(*more, 8))
                case "chown":
                    self.run(attributes.set_attr, self.ino(path), self.now(), uid=int(*more))
                case "touch":
                    self.run(attributes.set_attr, self.ino(path), self.now(), mtime=int(*more))
                case _:
                    raise ValueError(command)

    def cycle(self, *roots, before_applying=""):
        replica, problems = self.replica, []
        finish(replica.capture(self.volume.checkpoint(), self.now()))
        for root in filter(None, roots):
            self.store.roots[".incoming"] = root
            finish(replica.merge(".incoming", self.now()))
        self.do(before_applying)
        if finish(replica.has_work()):
            problems = finish(replica.apply(self.volume, b"%d" % self.now()))
            finish(replica.capture(self.volume.checkpoint(), self.now()))
        return problems

    @property
    def root(self):
        return self.store.root(SHARED)

    def files(self):
        return files_of(self.volume)

    def tree(self):
        return described(self.files())

    def discarded(self):
        (name,) = filter(states.is_partial, self.store.roots)
        snapshot = MemoryVolume("", self.objects)
        snapshot.restore(self.store.root(name))
        return files_of(snapshot)


def files_of(volume):
    listing = volume.listing().items()
    return {p[1:].decode(): None if f.kind == DIR else f.content.decode() for p, f in listing if p}


def described(files):
    """For example `d/ f=one f~b=two`, where `~b` stands for a conflict suffix of site b."""
    words = (f"{path}/" if text is None else f"{path}={text}" for path, text in files.items())
    return " ".join(sorted(re.sub(r"\.conflict-(\w+)-[0-9a-f]{6}", r"~\1", w) for w in words))


def make_sites(start="", *rules, names="ab", encrypted=False):
    shared = MemoryObjects(), count(10**6, 10**6).__next__, ConflictPolicy(1, parse_rules(rules))
    sites = [Site(name, *shared, encrypted) for name in names]
    sites[0].do(start)
    converge(*sites)
    return sites


def converge(*sites):
    """Merge in a one-way ring and in lockstep, and return the tree that all sites then have."""
    for site in sites:
        site.cycle()
    for _ in range(20):
        roots = [site.root for site in sites]
        if len({*roots}) == 1 and not any(finish(site.replica.has_work()) for site in sites):
            assert all(site.volume.listing() == sites[0].volume.listing() for site in sites)
            return sites[0].tree()
        for n, site in enumerate(sites):
            site.cycle(roots[n - 1])
    raise AssertionError("the sites do not converge")
