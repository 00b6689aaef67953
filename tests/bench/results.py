"""The saved samples of `rivals.py`, and the Markdown tables that summarize them.

A file has one JSON object per line: a row of `workload.py` or `sharing.py`, with these further keys:

    series         the time at which the command began; `--resume` continues a series
    conditions     the machine and the sizes, as text
    systems        the names of all systems that take part in this workload
    setup          what `deployed/probes.py` has observed of the system
    claim          the claim that dfs has for this workload, as text
    round_trip     the requested round trip in milliseconds, or 0
    encrypt        true if CephFS and GlusterFS were set up to encrypt
    measured_ms    the round trip that was measured just after the turn
    elapsed_s      the seconds from the start of the command to the end of the turn
"""

import json
from collections import defaultdict
from functools import partial
from operator import itemgetter
from statistics import median
from typing import NamedTuple

from turns import SLOW_IS_BIG, advantage

RIVALS = ("CephFS", "GlusterFS", "MooseFS")
ENCRYPTING_RIVALS = ("CephFS", "GlusterFS")
OTHER = "dfs-other"  # dfs with the difference that `--beside` names
IN_POD = "dfs-pod"  # its client has its own network namespace on the host of a server
OTHER_IN_POD = "dfs-other-pod"
COUNTERPARTS = {"dfs": OTHER, IN_POD: OTHER_IN_POD}  # the same client with that difference
ON_NODE = "dfs-on-node"  # its client runs on a server machine
BLOCK = "dfs-block"
TRUSTING = "dfs-trusting"  # a database claim with `trust-page-cache`
RBD = "Ceph-RBD"
HARMLESS_RECLAIM_MIB = 32
# The keys of a row that can have a table, with their titles.
CLIENT_COSTS = {
    "client_cpu_s": "CPU ms of the client per operation",
    "main_thread_cpu_s": "CPU ms of the client's main threads per operation",
}
COSTS = {"daemon_cpu_s": "CPU ms per operation", **CLIENT_COSTS, "rss_mib": "Peak RSS in MiB"}


class Section(NamedTuple):
    """The options whose results get tables of their own, and never replace each other."""

    round_trip: float = 0
    encrypt: bool = False

    @classmethod
    def of(cls, row):
        return cls(row["round_trip"], row.get("encrypt", False))

    def select(self, rows):
        return [row for row in rows if Section.of(row) == self]

    @property
    def rivals(self):
        return ENCRYPTING_RIVALS if self.encrypt else RIVALS

    @property
    def title(self):
        delay = f"Round trip of {self.round_trip:g} ms" if self.round_trip else "No network delay"
        return f"{delay}; CephFS and GlusterFS also encrypt" if self.encrypt else delay


def load(path):
    with open(path) as file:
        return [json.loads(line) for line in file]


def failed(row):
    return not row.get("rate") or "corrupt" in row


def latest_rounds(rows):
    """{workload: [{system: row} for each round]}, from the last series that completed a round of it.

    Samples that were not taken in turns cannot be compared.  The result therefore has no round that
    lacks a system, and never combines two series for one workload.
    """
    begun, complete = defaultdict(dict), defaultdict(dict)
    for row in rows:
        key = row["series"], row["w"], row["run"]
        if row["peer"] in begun[key]:  # `--resume` has begun this round again
            del begun[key]
        begun[key][row["peer"]] = row
        if begun[key].keys() == set(row["systems"]):
            complete[row["series"], row["w"]][row["run"]] = begun.pop(key)
    return {name: list(complete[series, name].values()) for series, name in sorted(complete)}


def figure(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def with_range(values, text=figure):
    """The median of the values, and their range if there are several."""
    spread = f" ({text(min(values))} to {text(max(values))})" if len(values) > 1 else ""
    return text(median(values)) + spread


def only_median(values):
    return figure(median(values))


def ratio_with_range(values):
    return with_range(values, "{:.2f}".format)


def ratios(workload, rounds, own="dfs", rivals=RIVALS):
    """The ratio of each round between dfs and the rival against which its median ratio is lowest."""
    rivals = [name for name in rivals if {name, own} <= rounds[0].keys()]
    if not rivals or any(failed(each[name]) for each in rounds for name in (*rivals, own)):
        return []
    against = [
        [advantage(workload, each[own]["rate"], each[name]["rate"]) for each in rounds]
        for name in rivals
    ]
    return min(against, key=median)


def cpu_ms(row, key="daemon_cpu_s"):
    """Milliseconds for one operation; for the whole workload if it does not count operations."""
    if "operations" in row:
        operations = row["operations"]
    elif "secs" not in row:
        operations = 1
    elif row["secs"]:
        operations = row["rate"] * row["secs"]
    else:  # The duration of a very short sample is rounded to 0.
        operations = row["n"]
    return 1000 * row[key] / operations


def link_kib(row):
    return (row["sent_bytes"] + row["received_bytes"]) / 1024 / row["operations"]


def cell(rounds, name, value, summarize):
    if name not in rounds[0]:
        return ""
    rows = [each[name] for each in rounds]
    return "failed" if any(map(failed, rows)) else summarize([value(row) for row in rows])


def samples(rounds):
    return [row for each in rounds for row in each.values()]


def markdown(head, lines):
    head, *lines = (f"| {' | '.join(line)} |" for line in (head, *lines))
    return "\n".join([head, "|---" * (head.count("|") - 1) + "|", *lines])


def systems_of(found):
    return list(
        dict.fromkeys(n for rounds in found.values() for n in samples(rounds)[0]["systems"])
    )


def ratio_columns(names, rivals):
    """{title: (a system, the systems that it is compared with)} for a table of these systems."""
    possible = {
        "Ratio": ("dfs", rivals),
        f"{BLOCK} to the best shared file system": (BLOCK, rivals),
        f"{BLOCK} to {RBD}": (BLOCK, [RBD]),
        f"{TRUSTING} to dfs": (TRUSTING, ["dfs"]),
        f"{TRUSTING} to {OTHER}": (TRUSTING, [OTHER]),
        **{f"{own} to {other}": (own, [other]) for own, other in COUNTERPARTS.items()},
    }
    if not set(RIVALS) & set(names):
        possible["dfs to local"] = ("dfs", ["local"])
    return {
        title: (own, others)
        for title, (own, others) in possible.items()
        if own in names and set(others) & set(names)
    }


def rate_table(found, summarize, rivals=RIVALS, summarize_ratios=ratio_with_range):
    names, lines = systems_of(found), []
    compared = ratio_columns(names, rivals)
    for workload, rounds in found.items():
        unit = next((row["unit"] for row in samples(rounds) if "unit" in row), "")
        unit += " (lower is better)" * (workload in SLOW_IS_BIG)
        rates = [cell(rounds, name, lambda row: row["rate"], summarize) for name in names]
        columns = [ratios(workload, rounds, own, others) for own, others in compared.values()]
        texts = [summarize_ratios(each) if each else "" for each in columns]
        lines.append([f"`{workload}`", unit, *rates, *texts])
    return markdown(["Workload", "Unit", *names, *compared], lines)


def link_table(found, summarize):
    """The traffic of the client machines.  A node's link also carries that of its servers."""
    names = [name for name in systems_of(found) if name not in ("local", ON_NODE)]
    lines = [
        [f"`{workload}`", *(cell(rounds, name, link_kib, summarize) for name in names)]
        for workload, rounds in found.items()
        if any("sent_bytes" in row for row in samples(rounds))
    ]
    head = ["KiB on the client's link per operation", *names]
    return markdown(head, lines) if names and lines else ""


def sync_verdict(setup):
    """Whether each fsync can have flushed a majority of the disks, with the flushes of each disk.

    A disk counts at most once, so that the synced log of a single master is not enough.
    """
    # COMPAT(0.6): its saved results have only the sum of all disks.
    flushes = setup.get("flushes_by_disk") or [setup["flushes_per_fsync"]]
    flushed_disks = round(sum(min(each, 1) for each in flushes), 2)
    majority = len(flushes) // 2 + 1
    counts = "/".join(f"{each:.1f}" for each in flushes)
    return f"{'yes' if flushed_disks >= majority else 'no'} ({counts})"


def client_place(setup):
    if setup.get("in_pod"):
        return "in a pod beside a replica"
    return "on a node" if setup["on_node"] else "on its own machine"


def setup_table(rows):
    lines = []
    for name, setup in {row["peer"]: row["setup"] for row in rows if "setup" in row}.items():
        place = client_place(setup)
        syncs = sync_verdict(setup)
        encrypts = {True: "yes", False: "no", None: "no traffic"}[setup["encrypts"]]
        lines.append([name, setup["description"], place, str(setup["copies"]), syncs, encrypts])
    observed = "Copies", "Syncs (disk flushes per fsync)", "Encrypts the link"
    return markdown(["System", "Set-up", "Client", *observed], sorted(lines)) if lines else ""


def claim_list(found):
    workloads = defaultdict(list)
    for workload, rounds in found.items():
        if claim := rounds[0].get("dfs", {}).get("claim"):
            workloads[claim].append(f"`{workload}`")
    return "\n".join(
        f"- For {', '.join(names)}, dfs has the {claim}." for claim, names in workloads.items()
    )


def summary(found, section):
    compared = (ratios(name, rounds, rivals=section.rivals) for name, rounds in found.items())
    medians = [median(each) for each in compared if each]
    if not medians:
        return ""
    rival = "rival that encrypts" if section.encrypt else "rival"
    return (
        f"The ratio compares the column `dfs` with the best {rival}, and above 1 dfs is faster."
        f" dfs leads in {sum(ratio > 1 for ratio in medians)} of {len(found)} workloads."
    )


def reclaim_warning(rows):
    disturbed = [
        f"`{row['w']}` on {row['peer']} in round {row['run'] + 1}"
        for row in rows
        if row.get("reclaimed_mib", 0) > HARMLESS_RECLAIM_MIB
    ]
    if not disturbed:
        return ""
    return f"The host reclaimed cached pages, which may have slowed {', '.join(disturbed)}."


def failure(row):
    reason = row.get("error") or row.get("skip") or row
    return f"Failed: `{row['w']}` on {row['peer']} in round {row['run'] + 1}: {reason}"


def cost_table(found, key, summarize, summarize_ratios):
    """One of `COSTS`, for the workloads that have it.  A node's client includes its servers."""
    cost = itemgetter(key) if key == "rss_mib" else partial(cpu_ms, key=key)
    without = ("local", ON_NODE) if key in CLIENT_COSTS else ("local",)
    names = [name for name in systems_of(found) if name not in without]
    pairs = [pair for pair in COUNTERPARTS.items() if set(pair) <= set(names)]
    lines = []
    for workload, rounds in found.items():
        if all(key in row or failed(row) for row in samples(rounds)):
            costs = [cell(rounds, name, cost, summarize) for name in names]
            columns = [cost_ratios(rounds, cost, *pair) for pair in pairs]
            lines.append(
                [f"`{workload}`", *costs, *(summarize_ratios(x) if x else "" for x in columns)]
            )
    return markdown([COSTS[key], *names, *map(" to ".join, pairs)], lines) if lines else ""


def cost_ratios(rounds, cost, own, other):
    """The cost of dfs in each round, relative to that of its counterpart."""
    pairs = [(each[own], each[other]) for each in rounds if {own, other} <= each.keys()]
    costs = [tuple(map(cost, pair)) for pair in pairs if not any(map(failed, pair))]
    return [ours / theirs for ours, theirs in costs if ours > 0 and theirs > 0]


def captions(found):
    """Say how the workloads were measured, and name those that differ from the majority."""
    kinds = defaultdict(list)
    for workload, rounds in found.items():
        kinds[f"{samples(rounds)[0]['conditions']}; {len(rounds)} round(s)."].append(workload)
    usual, *others = sorted(kinds, key=lambda kind: -len(kinds[kind]))
    return [usual, *(f"For {', '.join(kinds[kind])}: {kind}" for kind in others)]


def report(rows, tables, summarize=with_range, summarize_ratios=ratio_with_range, all_costs=False):
    """The text for all rows, by `Section`.  `tables` are lists of workloads."""
    costs = COSTS if all_costs else ["daemon_cpu_s"]
    parts = []
    for section in sorted({Section.of(row) for row in rows}):
        latest = latest_rounds(section.select(rows))
        selected = [{name: latest[name] for name in table if name in latest} for table in tables]
        found = {name: rounds for table in selected for name, rounds in table.items()}
        if not found:
            continue
        used = [row for rounds in found.values() for row in samples(rounds)]
        parts += [
            f"## {section.title}",
            *captions(found),
            f"Measured round trip: {with_range([row['measured_ms'] for row in used])} ms.",
            setup_table(used),
            claim_list(found),
            *(
                rate_table(table, summarize, section.rivals, summarize_ratios)
                for table in selected
                if table
            ),
            summary(found, section),
            link_table(found, summarize),
            *(cost_table(found, key, summarize, summarize_ratios) for key in costs),
            reclaim_warning(used),
            *(failure(row) for row in used if failed(row)),
        ]
    return "\n\n".join(filter(None, parts))
