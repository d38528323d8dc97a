"""Renders the benchmark results in docs/performance/*.json.

It replaces the marked regions of docs/performance.md and README.md, and draws a chart. The
output depends only on the results, whose format is Report in bench/internal/harness.
"""

import argparse
import json
import re
import shutil
import sys
from operator import itemgetter
from pathlib import Path
from statistics import median
from typing import NamedTuple

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullLocator

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "docs/performance"
SECTIONS = {  # name: heading in docs/performance.md
    "hosts": "Several hosts",
    "flows": "Limited flows",
    "epoch": "An epoch on one host",
    "checkpoint": "Checkpoints",
    "dcp": "Distributed checkpoints",
    "gpu": "On a GPU",
    "model": "Loading a model",
    "readers": "Cold readers",
    "loader": "The Python loader",
    "parquet": "Parquet",
    "mount": "The mount",
    "s3": "The S3 endpoint",
    "store": "The key-value store",
    "scan": "Scans",
    "compute": "Computed values",
    "put": "Puts into a cache",
    "calls": "Every call",
}
WORST_CALLS = 10  # the number of calls that are shown with their times
KVD = "kvd"
TIME_UNITS = {"s", "ms", "µs"}
TIMES = "\N{MULTIPLICATION SIGN}"
FASTER_COLOR, SLOWER_COLOR = "#2b7bba", "#e08214"


class Comparison(NamedTuple):
    section: str
    task: str
    baseline: str


HEADLINE = {  # what the README shows, by its label; only the last needs all nodes on one host
    "Later epoch, slow bucket": Comparison("hosts", "Later epoch, slow bucket", "direct S3"),
    "First epoch, fast bucket": Comparison("hosts", "First epoch, fast bucket", "direct S3"),
    "Put 1 KiB durably, many callers": Comparison("store", "Put, 256 callers", "etcd"),
    "Get 1 KiB over TCP": Comparison("store", "Get, TCP, 16 processes", "memcached"),
    "Get 1 KiB, shared memory on one host": Comparison(
        "store", "Get, shared memory, 1 caller", "memcached"
    ),
}
SUMMARY = {  # the comparisons that open docs/performance.md, by their labels
    "A later epoch, if the bucket is the bottleneck": HEADLINE["Later epoch, slow bucket"],
    "The first epoch, if the bucket is fast": HEADLINE["First epoch, fast bucket"],
    "Loading a model on all hosts, from a slow bucket": Comparison(
        "hosts", "Cold model, slow bucket", "direct S3"
    ),
    "Waiting for a checkpoint to be safe, with a slow bucket": Comparison(
        "hosts", "Save, slow bucket", "direct S3"
    ),
    "Waiting until a fast bucket has that checkpoint": Comparison(
        "hosts", "Save and flush, fast bucket", "direct S3"
    ),
    "Loading cached samples in Python": Comparison(
        "loader", "Cached epoch, many samples per file", "LitData"
    ),
    "Reading cached small files through a mount": Comparison(
        "mount", "Cached small files, shuffled", "rclone"
    ),
    "Getting one cached tensor in Python": Comparison(
        "compute", "Tensor, one key, a loop: first hit", "Valkey"
    ),
    "Caching values of 1 MiB": Comparison("put", "Put 16 values of 1 MiB", "Mooncake Store"),
    "Putting 1 KiB durably, from many callers": HEADLINE["Put 1 KiB durably, many callers"],
}


class Bar(NamedTuple):
    label: str
    speedup: float
    baseline: str

    @property
    def ratio(self):
        return f"{number(self.speedup)}{TIMES} {self.baseline}"


def tasks_of(report):
    """Yield each task's name, kvd's result, and the results of its baselines."""
    tasks = {}
    for result in report["results"]:
        tasks.setdefault(result["task"], {})[result["system"]] = result
    for task, results in tasks.items():
        if ours := results.pop(KVD, None):
            yield task, ours, list(results.values())


def speedups(ours, baseline):
    """Return how many times faster kvd was in each round, or nothing if they are not speeds."""
    rounds = zip(ours["rounds"], baseline["rounds"], strict=True)
    if ours["unit"] in TIME_UNITS:
        return [other / kvd for kvd, other in rounds]
    if ours["unit"].endswith("/s"):
        return [kvd / other for kvd, other in rounds]
    return []


def compare_all(reports):
    """Return the median speedup of each comparison."""
    return {
        Comparison(section, task, baseline["system"]): median(rounds)
        for section, report in reports.items()
        for task, ours, baselines in tasks_of(report)
        for baseline in baselines
        if (rounds := speedups(ours, baseline))
    }


def number(value):
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}" if value >= 1 else f"{value:.2g}"


def is_loss(speedup):
    """Report whether a speedup is below 1 as it is printed."""
    return round(speedup, 2) < 1


def quantity(result):
    text = f"{number(median(result['rounds']))} {result['unit']}"
    if "floor" in result:
        text += f" (floor: {number(result['floor'])})"
    return text


def table(columns, rows):
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def render_comparison(ours, baseline):
    rounds = speedups(ours, baseline)
    if not rounds:
        return f"{baseline['system']}: {number(median(baseline['rounds']))}"
    text = f"{number(median(rounds))}{TIMES} {baseline['system']}"
    if is_loss(median(rounds)):
        text = f"**{text}**"
    if len(rounds) > 1:
        text += f" ({number(min(rounds))} to {number(max(rounds))})"
    if ours.get("doubtful") or baseline.get("doubtful"):
        text += " \N{DAGGER}"
    return text


def render_tasks(report):
    rows = [
        (task, quantity(ours), ", ".join(render_comparison(ours, b) for b in baselines))
        for task, ours, baselines in tasks_of(report)
    ]
    return table(["Task", KVD, "Compared with others"], rows)


def render_readers(report):
    """Return a table with one row for the four tasks of each reader and latency."""
    tasks = {task: (ours, s3fs) for task, ours, (s3fs,) in tasks_of(report)}
    readers = [task.removesuffix(", mount") for task in tasks if task.endswith(", mount")]
    rows = []
    for reader in readers:
        cells = []
        for way in "fsspec", "mount":
            time, s3fs_time = tasks[f"{reader}, {way}"]
            size, s3fs_size = tasks[f"{reader}, {way}: fetched"]
            ratio = render_comparison(time, s3fs_time)
            cells.append(f"{quantity(time)}, {quantity(size)}: {ratio}")
        rows.append([reader, f"{quantity(s3fs_time)}, {quantity(s3fs_size)}", *cells])
    return table(["Reader, latency", "s3fs", "kvd through fsspec", "kvd's mount"], rows)


def render_compute(report: dict) -> str:
    """Return a table with one row for each way to call, and one column for each measurement."""
    rows: dict[str, dict[str, str]] = {}
    for task, ours, (valkey,) in tasks_of(report):
        call, _, metric = task.partition(": ")
        heading = metric[0].upper() + metric[1:]
        cell = f"{quantity(ours)}, {render_comparison(ours, valkey)}"
        rows.setdefault(call, {})[heading] = cell
    headings = next(iter(rows.values()))
    return table(["Call", *headings], [[call, *cells.values()] for call, cells in rows.items()])


def render_calls(report: dict) -> str:
    """Return a table of the worst rows, and one with the ratios of all rows by scenario."""
    ranking = sorted(
        (
            (median(speedups(ours, baseline)), task, ours, baseline)
            for task, ours, (baseline,) in tasks_of(report)
        ),
        key=itemgetter(0),
    )
    worst = [
        (task, quantity(ours), quantity(baseline), render_comparison(ours, baseline))
        for _, task, ours, baseline in ranking[:WORST_CALLS]
    ]
    ratios: dict[str, dict[str, str]] = {}
    for speedup, task, _, _ in ranking:
        scenario, _, call = task.partition(": ")
        text = number(speedup)
        ratios.setdefault(call, {})[scenario] = f"**{text}**" if is_loss(speedup) else text
    scenarios = sorted({scenario for cells in ratios.values() for scenario in cells})
    rows = [[call, *(cells.get(s, "") for s in scenarios)] for call, cells in ratios.items()]
    return (
        f"{table(['Scenario: call and files', KVD, 'Alternative', 'Speed'], worst)}\n\n"
        "<details><summary>kvd's speed relative to the alternative in all rows</summary>\n\n"
        f"{table(['Call and files', *scenarios], rows)}\n\n"
        "</details>"
    )


def against_unlimited_flows(report):
    """Return the results with limited flows, with kvd's without that limit as another baseline."""
    results = []
    for result in report["results"]:
        task, _, topology = result["task"].rpartition(", ")
        if topology == "limited flows":
            results.append({**result, "task": task})
        elif result["system"] == KVD:
            results.append({**result, "task": task, "system": "kvd without the limit"})
    return {**report, "results": results}


def render_section(section, report):
    renderers = {"readers": render_readers, "compute": render_compute, "calls": render_calls}
    results = renderers.get(section, render_tasks)(report)
    machine = report["machine"]
    settings = "; ".join(f"{name}: {value}" for name, value in report["settings"].items())
    return (
        f"{results}\n\n"
        f"<sub>[Measured](performance/{section}.json) on {report['time']:.10} at commit "
        f"`{report['commit']}`, on {machine['cores']} cores of {machine['cpu']}.\n"
        f"Settings: {settings}.</sub>"
    )


def render_summary(speeds: dict[Comparison, float]) -> str:
    rows = []
    for label, c in SUMMARY.items():
        anchor = SECTIONS[c.section].lower().replace(" ", "-")
        ratio = Bar(label, speeds[c], c.baseline).ratio
        rows.append((f"[{label}](#{anchor})", f"**{ratio}**" if is_loss(speeds[c]) else ratio))
    return table(["Task", "kvd's speed"], rows)


def render_headline(bars, hosts):
    """Return the README's chart, and the conditions under which the report `hosts` was measured."""
    description = "; ".join(f"{bar.label}: {bar.ratio}" for bar in bars)
    cores, settings = hosts["machine"]["cores"], hosts["settings"]
    return (
        f"![{description}](docs/performance/headline.svg)\n\n"
        "**None of this used RDMA.** In each comparison, all systems and clients shared a virtual "
        f"machine with {cores} cores.\nThe epochs ran on {settings['hosts']} simulated hosts, "
        f"with links of {settings['rate']} Mbit/s and an emulated bucket."
    )


def draw_chart(bars, path):
    """Draw bars that start at 1, on a logarithmic scale.

    The background is opaque, so that the chart is also readable on a dark page.
    """
    font_size = 12
    matplotlib.rcParams["font.size"] = font_size
    matplotlib.rcParams["svg.hashsalt"] = "kvd"  # keeps SVG IDs stable
    row_inches = font_size / 31
    figure = Figure(figsize=(10, row_inches * (len(bars) + 3)), layout="constrained")
    figure.get_layout_engine().set(w_pad=0.15, h_pad=0.15)
    axes = figure.subplots()
    axes.set_xscale("log")
    values, positions = [bar.speedup for bar in bars], range(len(bars))
    colors = [SLOWER_COLOR if is_loss(value) else FASTER_COLOR for value in values]
    axes.barh(positions, [value - 1 for value in values], left=1, height=0.6, color=colors)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set(xlim=(min(1, *values) / 1.2, max(1, *values) * 1.2), ylim=(len(bars) - 0.5, -0.5))
    axes.set(xlabel="kvd's speed relative to the alternative (below 1, kvd loses)", axisbelow=True)
    axes.set_yticks(positions, [bar.label for bar in bars])
    axes.secondary_yaxis("right").set_ticks(positions, [bar.ratio for bar in bars])
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_major_formatter("{x:g}")
    axes.grid(color="#eeeeee")
    figure.savefig(path, metadata={"Date": None})


def replace_regions(path, regions):
    pattern = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
    path.write_text(pattern.sub(lambda m: f"{m[1]}{regions[m[2]]}\n\n{m[3]}", path.read_text()))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "new", nargs="?", type=Path, metavar="SECTION.json", help="new results to publish"
    )
    new = parser.parse_args().new
    paths = {section: RESULTS / f"{section}.json" for section in SECTIONS}
    if new:
        if new.stem not in SECTIONS:
            parser.error(f"SECTION must be one of {', '.join(SECTIONS)}")
        paths[new.stem] = new
    paths = {section: path for section, path in paths.items() if path == new or path.exists()}
    reports = {section: json.loads(path.read_text()) for section, path in paths.items()}
    if "flows" in reports:
        reports["flows"] = against_unlimited_flows(reports["flows"])
    speeds = compare_all(reports)
    for c in *HEADLINE.values(), *SUMMARY.values():
        if c not in speeds:
            sys.exit(f'{paths[c.section]} lacks "{c.task}" against {c.baseline}; run all scenarios')

    headline = [Bar(label, speeds[c], c.baseline) for label, c in HEADLINE.items()]
    regions = {section: render_section(section, report) for section, report in reports.items()}
    for section in SECTIONS.keys() - reports.keys():
        regions[section] = f"Not published yet. `make bench SECTIONS={section}` measures it."
    regions["summary"] = render_summary(speeds)
    if new:
        shutil.copyfile(new, RESULTS / f"{new.stem}.json")
    replace_regions(ROOT / "docs/performance.md", regions)
    replace_regions(ROOT / "README.md", {"headline": render_headline(headline, reports["hosts"])})
    draw_chart(headline, RESULTS / "headline.svg")


if __name__ == "__main__":
    main()
