"""Renders the benchmark results in docs/performance/*.json.

It replaces the marked regions of docs/performance.md and README.md, and draws a chart. The output
depends only on the results, whose format is Report in bench/internal/harness.
"""

import argparse
import json
import re
import shutil
import sys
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
    "epoch": "An epoch on one host",
    "checkpoint": "Checkpoints",
    "model": "Loading a model",
    "loader": "The Python loader",
    "parquet": "Parquet",
    "mount": "The mount",
    "s3": "The S3 endpoint",
    "store": "The key-value store",
}
KVD = "kvd"
OPTIONAL = {"JuiceFS"}  # baselines that are measured only if they are installed
TIME_UNITS = {"s", "ms"}
TIMES = "\N{MULTIPLICATION SIGN}"
FASTER_COLOR, SLOWER_COLOR = "#2b7bba", "#e08214"


class Comparison(NamedTuple):
    section: str
    task: str
    baseline: str


def on_hosts(task):
    return {
        "a slow bucket": Comparison("hosts", f"{task}, slow bucket", "direct S3"),
        "a fast one": Comparison("hosts", f"{task}, fast bucket", "direct S3"),
        "with two networks": Comparison("hosts", f"{task}, two networks", "direct S3"),
    }


def against(section, task, *baselines):
    return {baseline: Comparison(section, task, baseline) for baseline in baselines}


HEADLINE = {  # the rows of the README's table, and the label of each comparison in them
    "First epoch": on_hosts("First epoch"),
    "Later epoch": on_hosts("Later epoch"),
    "First epoch with `local=True`": on_hosts("First epoch with local=True"),
    "Later epoch with `local=True`": on_hosts("Later epoch with local=True"),
    "Save a checkpoint": on_hosts("Save"),
    "Save it and wait for the bucket": on_hosts("Save and flush"),
    "Shuffled epoch of cached tar files": against(
        "loader",
        "Cached epoch, many samples per file",
        "LitData",
        "MosaicML Streaming",
        "WebDataset",
    ),
    "A new job's first epoch of tar files": {
        "s3torchconnector if cold": Comparison(
            "loader", "New job, cold, many samples per file", "s3torchconnector"
        ),
        "if cached": Comparison(
            "loader", "New job, cached, many samples per file", "s3torchconnector"
        ),
    },
    "Cached small files through a mount": against(
        "mount", "Cached small files, shuffled", "rclone", "JuiceFS"
    ),
    "Get 1 KiB": {
        "memcached if kvd uses shared memory": Comparison(
            "store", "Get, shared memory, 1 caller", "memcached"
        ),
        "if it uses TCP": Comparison("store", "Get, TCP, 16 processes", "memcached"),
    },
    "Put 1 KiB durably": {
        "etcd with one caller": Comparison("store", "Put, 1 caller", "etcd"),
        "with 256": Comparison("store", "Put, 256 callers", "etcd"),
    },
}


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


def render_section(section, report):
    rows = [
        (task, quantity(ours), ", ".join(render_comparison(ours, b) for b in baselines))
        for task, ours, baselines in tasks_of(report)
    ]
    machine = report["machine"]
    settings = "; ".join(f"{name}: {value}" for name, value in report["settings"].items())
    return (
        f"{table(['Task', KVD, 'Compared with others'], rows)}\n\n"
        f"<sub>[Measured](performance/{section}.json) on {report['time']:.10} at commit "
        f"`{report['commit']}`, on {machine['cores']} cores of {machine['cpu']}.\n"
        f"Settings: {settings}.</sub>"
    )


def render_losses(speeds):
    losses = {}
    for (section, task, baseline), speedup in speeds.items():
        if is_loss(speedup):
            key = SECTIONS[section], task
            losses.setdefault(key, []).append(f"{number(speedup)}{TIMES} {baseline}")
    rows = [(*key, ", ".join(texts)) for key, texts in losses.items()]
    return table(["Benchmark", "Task", "kvd's speed"], rows)


def render_headline(speeds):
    def cell(label, comparison):
        if comparison not in speeds:
            return f"{label} not measured"
        return f"{number(speeds[comparison])}{TIMES} {label}"

    rows = [(task, ", ".join(map(cell, row, row.values()))) for task, row in HEADLINE.items()]
    return table(["Task", "kvd's speed"], rows)


def draw_chart(speeds, path):
    """Draw a bar for each comparison. The bars start at 1, on a logarithmic scale."""
    matplotlib.rcParams.update({"font.size": 9, "svg.hashsalt": "kvd"})  # keeps SVG IDs stable
    figure = Figure(figsize=(10, 0.8 + 0.29 * len(speeds)), layout="constrained")
    axes = figure.subplots()
    axes.set_xscale("log")
    values, positions = list(speeds.values()), range(len(speeds))
    colors = [SLOWER_COLOR if is_loss(value) else FASTER_COLOR for value in values]
    axes.barh(positions, [value - 1 for value in values], left=1, height=0.6, color=colors)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set(xlim=(min(1, *values) / 1.2, max(1, *values) * 1.2), ylim=(len(speeds) - 0.5, -0.5))
    axes.set(xlabel="kvd's speed relative to the alternative", axisbelow=True)
    axes.set_yticks(positions, [comparison.task for comparison in speeds])
    labels = [f"{number(value)}{TIMES} {c.baseline}" for c, value in speeds.items()]
    axes.secondary_yaxis("right").set_ticks(positions, labels)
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
    reports = {section: json.loads(path.read_text()) for section, path in paths.items()}
    speeds = compare_all(reports)
    headline = [comparison for row in HEADLINE.values() for comparison in row.values()]
    for c in headline:
        if c not in speeds and c.baseline not in OPTIONAL:
            sys.exit(f'{paths[c.section]} lacks "{c.task}" against {c.baseline}; run all scenarios')

    regions = {section: render_section(section, report) for section, report in reports.items()}
    regions["losses"] = render_losses(speeds)
    if new:
        shutil.copyfile(new, RESULTS / f"{new.stem}.json")
    replace_regions(ROOT / "docs/performance.md", regions)
    replace_regions(ROOT / "README.md", {"headline": render_headline(speeds)})
    draw_chart({c: speeds[c] for c in headline if c in speeds}, RESULTS / "summary.svg")


if __name__ == "__main__":
    main()
