"""`dfs sim`, which runs the scenarios of the deterministic simulator."""

import importlib
import pkgutil
import re
from collections.abc import Collection, Mapping
from functools import partial
from math import inf
from time import perf_counter
from typing import Protocol, TypedDict

import click

from dfs.cli.common.invocation import echo_json, json_option
from dfs.cli.common.units import SecondsType
from dfs.errors import leaves


class ScenarioRun(Protocol):
    """The function that runs a scenario."""

    def __call__(self, seed: int, *, mutant: str | None = None) -> list[str]:
        """Return the violations."""


class _ScenarioJson(TypedDict):
    """A row of `--list`."""

    name: str
    about: str
    mutants: dict[str, str]


class _ViolationJson(TypedDict):
    """A violation, and the seed that shows it."""

    seed: int
    violation: str


class _NightlyJson(TypedDict):
    """A row of `--nightly`."""

    scenario: str
    seeds: int
    violations: int
    seconds: float


class _MutantJson(TypedDict):
    """A row of `--mutants`."""

    mutant: str
    seed: int | None  # None if no seed detects it
    seconds: float
    violation: str


class ScenarioModule(Protocol):
    """The interface of a scenario module in `dfs.testing`."""

    NAME: str
    MUTANTS: Collection[str]  # the names, or a mapping from each to what it breaks
    run: ScenarioRun


@click.command()
@click.option("--scenario", help="The scenario to run; see --list.")
@click.option(
    "--seeds",
    default="1..20",
    show_default=True,
    metavar="FIRST..LAST",
    help="The range of seeds to run.",
)
@click.option(
    "--mutant", help="Inject this deliberate bug, which the checks are expected to detect."
)
@click.option(
    "--mutants",
    is_flag=True,
    help="Try every mutant of the scenario, and print the first seed that detects each.",
)
@click.option(
    "--nightly",
    type=int,
    metavar="N",
    help="Run N seeds, divided among all scenarios, and print a summary table.",
)
@click.option(
    "--shrink-limits",
    is_flag=True,
    help="Shrink counters, caches, windows, batches and segments at random. Without --scenario,"
    " each seed also selects one of the scenarios that support this.",
)
@click.option(
    "--seconds",
    type=SecondsType(click.FloatRange(0, min_open=True)),
    help="Start no further seed of --seeds after this time.",
)
@click.option("--list", "list_all", is_flag=True, help="List the scenarios and their mutants.")
@json_option
@click.pass_context
def sim(
    ctx: click.Context,
    scenario: str | None,
    seeds: str,
    mutant: str | None,
    mutants: bool,
    nightly: int | None,
    shrink_limits: bool,
    seconds: float | None,
    list_all: bool,
    as_json: bool,
) -> None:
    """Run a scenario of the deterministic simulator, once per seed.

    This is a tool for developers of dfs; it needs no cluster. Each violation is printed with
    its seed, and the same seed reproduces the same run on any machine. The exit status is 1 if
    there were violations, or with --mutants if a mutant was not detected.

    \b
    Examples:
      dfs sim --scenario kv --seeds 1..5
      dfs sim --shrink-limits --seeds 1..100000 --seconds 600
    """
    from dfs.testing.simulator import limits

    known = scenarios()
    if list_all:
        listed: list[_ScenarioJson] = [
            {"name": name, "about": _about(s), "mutants": _mutants(s)} for name, s in known.items()
        ]
        if as_json:
            echo_json(listed)
            return
        for entry in listed:
            click.echo(f"{entry['name']}: {entry['about']}")
            for name, broken in entry["mutants"].items():
                click.echo(f"    --mutant {name:20} {broken}")
        return
    if (shrink_limits or seconds) and (mutants or nightly is not None):
        raise click.UsageError("--mutants and --nightly take neither --shrink-limits nor --seconds")
    if nightly is not None:
        chosen_ones = known if scenario is None else {scenario: known[scenario]}
        ctx.exit(1 if _nightly(chosen_ones, nightly, parse_seeds(seeds)[0], as_json) else 0)
    names = limits.SCENARIOS if shrink_limits else tuple(known)
    if scenario in names:
        names = (scenario,)
    elif scenario or mutant or not shrink_limits:
        raise click.UsageError(f"--scenario must be one of: {', '.join(names)}")
    chosen = known[names[0]]
    if mutant is not None and mutant not in chosen.MUTANTS:
        raise click.UsageError(f"--mutant must be one of: {', '.join(sorted(chosen.MUTANTS))}")
    first, last = parse_seeds(seeds)
    if mutants:
        ctx.exit(1 if _find_mutants(chosen, range(first, last + 1), as_json) else 0)
    runs: dict[str, ScenarioRun] = {
        name: partial(limits.run_shrunk, known[name].run) if shrink_limits else known[name].run
        for name in names
    }
    count, found = _run_seeds(runs, range(first, last + 1), mutant, seconds or inf, as_json)
    if as_json:
        echo_json({"scenario": scenario, "mutant": mutant, "seeds": count, "violations": found})
    else:
        click.echo(f"{count} seeds, {len(found)} violations")
    ctx.exit(1 if found else 0)


def _run_seed(run: ScenarioRun, seed: int, mutant: str | None) -> list[str]:
    """Return a seed's violations. If it fails or crashes, print the configuration that it chose."""
    from dfs.testing.simulator.configuration import reporting

    lines: set[str] = set()
    has_passed = False
    try:
        with reporting(lines.add):
            violations = run(seed, mutant=mutant)
        has_passed = not violations
        return violations
    finally:
        if not has_passed:
            for line in sorted(lines):
                click.echo(line, err=True)


def _run_seeds(
    runs: Mapping[str, ScenarioRun],
    seeds: range,
    mutant: str | None,
    seconds: float,
    as_json: bool,
) -> tuple[int, list[_ViolationJson]]:
    """Give the seeds to the scenarios in turn; returns how many have run, and the violations."""
    found: list[_ViolationJson] = []
    count = 0
    end = perf_counter() + seconds
    for seed in seeds:
        name = list(runs)[seed % len(runs)]
        label = f"{name}: " if len(runs) > 1 else ""
        for violation in _run_seed(runs[name], seed, mutant):
            found.append({"seed": seed, "violation": label + violation})
            if not as_json:
                click.echo(f"seed {seed}: {label}{violation}")
        count += 1
        if perf_counter() >= end:
            break
    return count, found


def _nightly(known: Mapping[str, ScenarioModule], count: int, first: int, as_json: bool) -> int:
    """Divide `count` seeds among the scenarios and run them; returns the number of violations."""
    share = max(1, count // len(known))
    table: list[_NightlyJson] = []
    for name, one in known.items():
        began = perf_counter()
        found = 0
        for seed in range(first, first + share):
            for violation in _run_seed(one.run, seed, None):
                found += 1
                click.echo(f"{name}: seed {seed}: {violation}", err=as_json)
        seconds = round(perf_counter() - began, 1)
        table.append({"scenario": name, "seeds": share, "violations": found, "seconds": seconds})
        if not as_json:
            click.echo(f"{name:12} {share:7} seeds {found:5} violations {seconds:9} s")
    if as_json:
        echo_json(table)
    return sum(row["violations"] for row in table)


def _find_mutants(chosen: ScenarioModule, seeds: range, as_json: bool) -> int:
    """Print the first seed at which a checker detects each mutant; return how many go undetected.

    A run that raises an exception says nothing about the checkers.  It is reported on standard
    error, and the search continues with the next seed.
    """
    table: list[_MutantJson] = []
    for name in chosen.MUTANTS:
        began = perf_counter()
        seen = None
        violation = ""
        for seed in seeds:
            try:
                found = chosen.run(seed, mutant=name)
            except Exception as e:
                errors = "; ".join(f"{type(leaf).__name__}: {leaf}" for leaf in leaves(e))
                click.echo(f"dfs: mutant {name} crashed with seed {seed}: {errors}", err=True)
                continue
            if found:
                seen = seed
                violation = found[0]
                break
        seconds = round(perf_counter() - began, 1)
        table.append({"mutant": name, "seed": seen, "seconds": seconds, "violation": violation})
        if not as_json:
            shown = "not seen" if seen is None else f"seed {seen}"
            click.echo(f"{name:16} {shown:12} {seconds:7} s  {violation[:90]}")
    if as_json:
        echo_json(table)
    return sum(row["seed"] is None for row in table)


def scenarios() -> dict[str, ScenarioModule]:
    """All scenario modules by name."""
    import dfs.testing

    found: dict[str, ScenarioModule] = {}
    for module in pkgutil.walk_packages(dfs.testing.__path__, "dfs.testing."):
        if ".scenario_" in module.name:
            loaded: ScenarioModule = importlib.import_module(module.name)
            found[loaded.NAME] = loaded
    return dict(sorted(found.items()))


def parse_seeds(text: str) -> tuple[int, int]:
    """(first, last) of `FIRST..LAST` or of a single number."""
    match = re.fullmatch(r"(\d{1,100})(?:\.\.(\d{1,100}))?", text)
    first = int(match[1]) if match else 0
    last = int(match[2] or first) if match else -1
    if first > last:
        raise click.UsageError(f"--seeds takes FIRST..LAST, such as 1..20, not {text}")
    return first, last


def _mutants(scenario: ScenarioModule) -> dict[str, str]:
    """Name and meaning of each mutant; a scenario may also just name them."""
    mutants = scenario.MUTANTS
    if isinstance(mutants, Mapping):
        return {str(name): str(about) for name, about in mutants.items()}
    return {str(name): "" for name in mutants}


def _about(scenario: ScenarioModule) -> str:
    return str(scenario.__doc__ or "").strip().splitlines()[0]
