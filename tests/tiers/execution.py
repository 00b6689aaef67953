"""Runs the steps of all lanes, and passes their verdicts on while they run."""

import contextlib
import os
import signal
import subprocess
import time

import trio

from tests.support.plugins.cputime import CpuMeter
from tests.support.plugins.verdicts import Verdict, stop_marker
from tests.tiers.durations import Duration
from tests.tiers.lanes import PartQueue
from tests.tiers.membership import ROOT
from tests.tiers.progress import Progress
from tests.tiers.steps import Outcome, Planner, Step

SAVE_INTERVAL = 5  # seconds of results that a killed runner loses


def say(text: str) -> None:
    print(f"== {text}", flush=True)


class TierRun:
    """One run of a tier."""

    def __init__(self, planner: Planner, progress: Progress | None) -> None:
        self._planner = planner
        self._progress = progress
        self._running: dict[trio.Process, Step] = {}
        self._is_stopping = False
        self.outcomes: list[Outcome] = []
        self.signal: int | None = None  # the signal that has stopped the run

    async def run(self, queues: list[PartQueue]) -> None:
        async with trio.open_nursery() as background:
            await background.start(self._pass_signals_on)
            background.start_soon(self._keep_saving)
            for queue in queues:
                async with trio.open_nursery() as lanes:
                    for _ in range(queue.lanes):
                        lanes.start_soon(self._run_lane, queue)
            background.cancel_scope.cancel()

    async def _keep_saving(self) -> None:
        while True:
            await trio.sleep(SAVE_INTERVAL)
            self._save_running_steps()

    def _save_running_steps(self) -> None:
        self._save([v for step in self._running.values() for v in step.verdicts_so_far()])

    def _save(self, verdicts: list[Verdict]) -> None:
        # The interruption also reaches the processes of a test, so later verdicts prove nothing.
        if not self._progress or self._is_stopping:
            return
        if self._progress.tree.changed_file():
            self._stop()
        else:
            self._progress.store(verdicts)

    def _stop(self) -> None:
        """End the steps as Ctrl-C does, so that pytest removes its clusters and shows its failures."""
        say("stopping the tests")
        self._is_stopping = True
        for process, step in self._running.items():
            if step.progress:  # A command that runs inside pytest may catch or ignore the signal.
                stop_marker(step.progress).touch()
            interrupt(process)

    async def _pass_signals_on(self, task_status: trio.TaskStatus[None]) -> None:
        numbers = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # `nohup` has set that
            numbers.append(signal.SIGHUP)
        with trio.open_signal_receiver(*numbers) as signals:
            task_status.started()
            async for self.signal in signals:
                self._save_running_steps()
                self._stop()

    async def _run_lane(self, queue: PartQueue) -> None:
        while not self._is_stopping:
            batch = queue.take(time_left=self._planner.deadline - time.monotonic())
            if not batch:
                return
            step = self._planner.step(batch)
            outcome = await self._run_step(step)
            self.outcomes.append(outcome)
            self._save(outcome.verdicts())
            ended = "ended" if outcome.is_complete else "was cut short"
            say(f"{step.name} {ended} with status {outcome.status}")
            print(outcome.output, end="", flush=True)

    async def _run_step(self, step: Step) -> Outcome:
        log = self._planner.scratch / f"{step.name}.log"
        span = f" (files: {len(step.parts)}, from {step.parts[0]})" if step.times else ""
        say(f"started: {step.name}{span}, which writes to {log}")
        start = time.monotonic()
        metering = CpuMeter() if self._planner.record else contextlib.nullcontext()
        with log.open("wb") as output, metering as meter:
            process = await trio.lowlevel.open_process(
                meter.wrap(step.command) if meter else step.command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=ROOT,
                env=os.environ | step.variables,
                # Linux can divide CPU time by session, and each daemon of a test has its own. In
                # one session, all lanes together would get only as much as a single daemon.
                start_new_session=True,
            )
            self._running[process] = step
            if self._is_stopping:  # That began while the process was starting.
                interrupt(process)
            try:
                status = await process.wait()
            except trio.Cancelled:  # The runner has failed, for example on a full disk.
                interrupt(process)
                raise
            del self._running[process]
            cpu = meter.seconds() if meter else 0
        duration = Duration(cpu, time.monotonic() - start)
        return Outcome(step, status, log.read_text(errors="replace"), duration)


def interrupt(process: trio.Process) -> None:
    with contextlib.suppress(ProcessLookupError):  # It has just ended.
        os.killpg(process.pid, signal.SIGINT)
