"""`dfs send` and `dfs receive`: full streams, increments, and increments that arrive twice."""

from typing import NamedTuple

from tests.combined.actions import Action, Pick
from tests.combined.compare import expect
from tests.combined.features.files import volume_for_commands
from tests.combined.features.rollback import can_be_replaced, wait_for_mounts
from tests.combined.features.snapshots import any_snapshot, keep
from tests.combined.features.volumes import any_volume, free_name
from tests.combined.model import Volume


class Backup(NamedTuple):
    """What a received volume remembers, in `Volume.notes["backup"]`."""

    source: str
    newest: str  # the snapshot that was received last
    settings: dict  # of the source when it sent that snapshot
    increments: tuple = ()  # (stream, snapshot) of each increment so far


def backup_of(model, name):
    return model.volumes[name].notes.get("backup")


def send(rig, step, volume, snapshot, *flags):
    stream = rig.directory / f"stream{step.number}"
    rig.dfs("send", volume, "--snapshot", rig.real_name(snapshot), *flags, "-o", stream)
    return stream


class SendFull(Action):
    volume = Pick(any_volume)
    snapshot = Pick(any_snapshot)
    new = Pick(free_name)

    def perform(self, rig, model):
        rig.dfs("receive", self.new, "-i", send(rig, self, self.volume, self.snapshot))

    def update(self, model):
        source = model.volumes[self.volume]
        snapshot = source.snapshots[self.snapshot]
        copy = Volume(self.new, source.family, dict(source.settings), snapshot.tree.copy())
        copy.snapshots[self.snapshot] = snapshot
        copy.notes["backup"] = Backup(self.volume, self.snapshot, dict(source.settings))
        model.volumes[self.new] = copy

    def verify(self, rig, model):
        rig.audit(self.new)


def replaceable_backup(model, step):
    return [
        name
        for name in volume_for_commands(model, step)
        if backup_of(model, name) and can_be_replaced(model, model.volumes[name])
    ]


class SendIncrement(Action):
    """Takes a new snapshot of the source, and sends what changed since the backup's newest one."""

    weight = 2
    ignores_quota = True
    copy = Pick(replaceable_backup)

    def allowed(self, model):
        copy, backup = model.volumes[self.copy], backup_of(model, self.copy)
        source = model.volumes.get(backup.source)
        return source is not None and backup.newest in source.snapshots.keys() & copy.snapshots

    def perform(self, rig, model):
        copy, backup = model.volumes[self.copy], backup_of(model, self.copy)
        name = f"s{self.number}"
        rig.visibility.sync(model.volumes[backup.source])
        rig.visibility.sync(copy)
        rig.dfs("snapshot", "create", backup.source, name)
        stream = send(rig, self, backup.source, name, "--from", rig.real_name(backup.newest))
        force = ["--force"] if model.mounts_of(copy) else []
        before = rig.json("receive", *force, self.copy, "-i", stream)["before"]
        if not copy.touched:
            expect("snapshot of changes to a backup that nothing changed", before or None, None)
        elif not any(same_files(copy.tree, s.tree) for s in copy.snapshots.values()):
            expect("the changes to the backup are kept as a snapshot", bool(before), True)
        self._before, self._changed = before, copy.tree

    def update(self, model):
        copy, backup = model.volumes[self.copy], backup_of(model, self.copy)
        source, name = model.volumes[backup.source], f"s{self.number}"
        keep(model, source, name)
        copy.snapshots[name] = source.snapshots[name]
        copy.tree, copy.touched = model.state_of(source), bool(model.mounts_of(copy))
        for setting, value in source.settings.items():
            # A setting follows the source unless it was changed on the backup itself.
            if setting != "history" and copy.settings[setting] == backup.settings[setting]:
                copy.settings[setting] = value
        increments = (*backup.increments, (f"stream{self.number}", name))
        copy.notes["backup"] = Backup(backup.source, name, dict(source.settings), increments)

    def verify(self, rig, model):
        copy = model.volumes[self.copy]
        if self._before:  # the model cannot always predict it, so it does not stay
            rig.expect_download(copy, self._changed, self._before)
            rig.dfs("snapshot", "delete", self.copy, self._before)
        wait_for_mounts(rig, model, copy)
        rig.audit(self.copy)


def same_files(one, other):
    first, second = ({p: f.data for p, f in tree.files.items()} for tree in (one, other))
    return first == second


def received_increment(model, step):
    snapshots, backup = model.volumes[step.copy].snapshots, backup_of(model, step.copy)
    return [stream for stream, snapshot in backup.increments if snapshot in snapshots]


class ReceiveAgain(Action):
    """A repeated job changes nothing."""

    copy = Pick(lambda model, step: [name for name in model.volumes if backup_of(model, name)])
    stream = Pick(received_increment)

    def perform(self, rig, model):
        rig.dfs("receive", self.copy, "-i", rig.directory / self.stream)

    def verify(self, rig, model):
        rig.audit(self.copy)
