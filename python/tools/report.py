"""Renders the benchmark results in docs/performance/*.json.

It writes a chart next to each result and a summary chart, and replaces the marked regions of
docs/performance.md and README.md. The output depends only on the results, whose format is
runReport in bench/run.go.
"""

import json
import re
import sys
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullLocator

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "docs/performance"
SECTIONS = {
    "hosts": "Several hosts",
    "epoch": "Epochs",
    "python": "Python",
    "samples": "Samples inside files",
    "mount": "Mount",
    "s3": "S3 endpoint",
    "save": "Checkpoints on one host",
    "load": "Bulk data",
    "ops": "Small operations",
}
DIRECT = "reading S3 directly"
DOWNLOAD, UPLOAD = "boto3's download_file", "boto3's upload_file"
SUMMARY = {  # label: section, name and baseline of the result
    "First epoch": ("epoch", "direct: first epoch", DIRECT),
    "Later epoch, shared memory": ("epoch", "direct: later epoch, shm", DIRECT),
    "Later epoch, TCP": ("epoch", "direct: later epoch, TCP", DIRECT),
    "Data 4 times memory, shared memory": ("epoch", "direct: larger than memory, shm", DIRECT),
    "Data 4 times memory, TCP": ("epoch", "direct: larger than memory, TCP", DIRECT),
    "Load a model, first time": ("epoch", "cold object through Python's open", DOWNLOAD),
    "Load a checkpoint after a restart": ("save", "read a checkpoint back", DOWNLOAD),
    "Save a checkpoint": ("save", "save a checkpoint from Python", UPLOAD),
    "Save it and wait for the bucket": ("save", "save and flush a checkpoint", UPLOAD),
    "Cached epoch, shared memory": ("epoch", "resident epoch over shm", "the page cache"),
    "Cached epoch, TCP": ("epoch", "resident epoch over TCP", "Valkey"),
}
CHECKPOINT = {  # label: section and name of the result
    "All hosts save: bytes between hosts": ("hosts", "save, slow bucket: bytes between hosts"),
    "All hosts save: time": ("hosts", "save, slow bucket: time"),
    "All hosts save: throughput": ("hosts", "save, slow bucket"),
    "Restore: bytes between hosts": ("hosts", "restore, slow bucket: bytes between hosts"),
    "One host saves: throughput": ("save", "save a checkpoint from Python"),
    "One host saves: what its disk allows": ("save", "floor: two copies on the disk"),
    "One host saves: CPU of the nodes": ("save", "save a checkpoint: CPU, all nodes"),
    "One host flushes: throughput": ("save", "flush a checkpoint"),
}


def with_both_buckets(task):
    return {
        "a slow bucket": ("hosts", f"{task}, slow bucket", "direct S3"),
        "a fast one": ("hosts", f"{task}, fast bucket", "direct S3"),
    }


TAR_EPOCH = "samples", "cached epoch of tar files, fully shuffled"
HEADLINE = {  # the rows of README.md; in each, a label: section, name and baseline of the result
    "First epoch": with_both_buckets("first epoch"),
    "Later epoch": with_both_buckets("later epoch"),
    "Later epoch, each host reading what it has cached": with_both_buckets(
        "later epoch with the local sampler"
    ),
    "Save a checkpoint": with_both_buckets("save"),
    "Save it and wait for the bucket": with_both_buckets("save and flush"),
    "Shuffled epoch of cached tar files": {
        "WebDataset": (*TAR_EPOCH, "WebDataset, local files shuffled"),
        "LitData": (*TAR_EPOCH, "LitData"),
    },
    "Get 1 KiB": {
        "memcached if kvd uses shared memory": ("ops", "shm GetInto, 1 caller", "memcached"),
        "if it uses TCP": ("ops", "TCP get, linearizable, 16 processes", "memcached"),
    },
    "Put 1 KiB durably": {
        "etcd with one caller": ("ops", "durable put, 1 caller", "etcd"),
        "with 256": ("ops", "durable put, 256 callers", "etcd"),
    },
}
BUCKET_LINKS = "slow", "fast"
HOSTS_BASELINES = {"s3": "direct S3", "rclone": "rclone mount"}
CPU_WORK = {  # label: name of the phase in the hosts section
    "Later epoch, mostly over TCP": "CPU of later epochs",
    "Model again, over shared memory": "CPU of local reads",
    "Save and flush": "CPU of saves and flushes",
}
PLAIN_TCP = "CPU of later epochs: plain TCP"
FASTER, SLOWER, FLOOR = "kvd is faster", "kvd is slower", "floor, without kvd"
COLORS = {FASTER: "#2b7bba", SLOWER: "#e08214", FLOOR: "#aaaaaa"}
TIMES = "\N{MULTIPLICATION SIGN}"


def load(section):
    try:
        return json.loads((RESULTS / f"{section}.json").read_text())
    except (FileNotFoundError, json.JSONDecodeError) as error:
        print(f"no results for {section}: {error}", file=sys.stderr)
        return {}


def is_speed_ratio(result):
    return result["unit"].startswith("of ") and not result.get("cost")


def speed_ratios(report):
    return list(filter(is_speed_ratio, report.get("results") or []))


def category(result):
    if result["name"].startswith("floor: "):
        return FLOOR
    return FASTER if result["value"] >= 1 else SLOWER


def cell(value):
    if isinstance(value, list):
        return ", ".join(map(cell, value))
    if isinstance(value, int | float):
        return f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 2):.3g}"
    return value or ""


def describe(result):
    if result["unit"].startswith("of "):
        return f"{cell(result['value'])}{TIMES} {result['unit'].removeprefix('of ')}"
    return f"{cell(result['value'])} {result['unit']}".replace(" %", "%")


def spread(result):
    return " to ".join(map(cell, result.get("range", [])))


def table(columns, rows):
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join(f"| {' | '.join(map(cell, line))} |" for line in lines)


def chart(results):
    """Return a bar chart whose bars start at 1, on a logarithmic scale."""
    figure = Figure(figsize=(10, 1.2 + 0.29 * len(results)), layout="constrained")
    axes = figure.subplots()
    axes.set_xscale("log")
    legend, extent = {}, [0.5, 2]
    for y, result in enumerate(results):
        kind = category(result)
        legend[kind] = axes.barh(y, result["value"] - 1, left=1, height=0.6, color=COLORS[kind])
        extent.append(result["value"])
        if ends := result.get("range"):
            legend["range of rounds"] = axes.hlines(y, *ends, color="black", linewidth=1)
            extent += ends
    axes.axvline(1, color="black", linewidth=0.8, zorder=1)
    axes.set(xlim=(min(extent) / 1.2, max(extent) * 1.2), ylim=(len(results) - 0.5, -0.5))
    axes.set(xlabel="Throughput relative to the baseline", axisbelow=True)
    axes.set_yticks(range(len(results)), [result["name"] for result in results])
    axes.secondary_yaxis("right").set_ticks(range(len(results)), list(map(describe, results)))
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_major_formatter("{x:g}")
    axes.grid(color="#eeeeee")
    labels = sorted(legend)
    handles = [legend[label] for label in labels]
    figure.legend(handles, labels, loc="outside upper center", ncols=len(labels), frameon=False)
    return figure


def render_section(section, report):
    """Write the section's chart and yield its paragraphs."""
    image = RESULTS / f"{section}.svg"
    image.unlink(missing_ok=True)
    if not report:
        yield "**This benchmark produced no results.**"
        return
    if ratios := speed_ratios(report):
        chart(ratios).savefig(image, metadata={"Date": None})
        yield f"![{SECTIONS[section]}: throughput ratios](performance/{image.name})"
    if section == "samples":
        yield from render_samples(report)
    yield render_run(report)
    yield f"[{section}.json](performance/{section}.json) has the settings and every measurement."


def render_samples(report):
    """Yield the measurements that are not ratios of speeds."""
    yield table(report["columns"], report["rows"])
    yield "\n".join(report["notes"])
    costs = [(result["name"], describe(result)) for result in report["results"] if "cost" in result]
    yield table(["Measurement", "Result"], costs)


def render_run(report):
    """Say when, at which commit and on what machine a section was measured."""
    machine = report["machine"] | {"cores": f"{report['machine']['cores']} cores"}
    details = [machine[key] for key in ("cpu", "cores", "os", "filesystem", "go") if key in machine]
    return f"Measured on {report['time']:.10} at commit `{report['commit']}`: {', '.join(details)}."


def render_losses(reports):
    rows = [
        (SECTIONS[section], result["name"], describe(result), spread(result))
        for section, report in reports.items()
        for result in speed_ratios(report)
        if category(result) == SLOWER
    ]
    return table(["Section", "Measurement", "Result", "Range of rounds"], rows)


def render_hosts(report):
    """Return a table of kvd's ratios for each task, and for both of the bucket's links."""
    ratios = {(r["name"], r["unit"]): r["value"] for r in speed_ratios(report)}
    limits = {tuple(row[:3]): row[-1] for row in report.get("rows", [])}  # by task, link and system

    def ratio(task, link, system):
        # The names of the limits are those of limitOf in bench/hosts.go.
        if limits.get((task, link, "kvd")) == "local":
            return "local reads"
        value = ratios.get((f"{task}, {link} bucket", f"of {HOSTS_BASELINES[system]}"))
        if value is None:
            return "not measured"
        by_links = limits[task, link, "kvd"] == limits[task, link, system] == "links"
        return f"{cell(value)}{TIMES}" + ("" if by_links else " \N{DAGGER}")

    columns = [(link, system) for link in BUCKET_LINKS for system in HOSTS_BASELINES]
    headings = [f"{link.capitalize()} bucket: {HOSTS_BASELINES[s]}" for link, s in columns]
    # A task that no other system runs belongs in the table only if it is local with both links.
    compared = {task for task, _, system in limits if system != "kvd"}
    local = {task for task, _, _ in limits if limits.get((task, "slow", "kvd")) == "local"}
    tasks = dict.fromkeys(task for task, _, _ in limits if task in compared | local)
    rows = [(task.capitalize(), *(ratio(task, *column) for column in columns)) for task in tasks]
    return table(["Task", *headings], rows)


def render_cpu(report):
    """Return a table of the CPU seconds per GiB on links without limits."""
    seconds = {result["name"]: result["value"] for result in report.get("results") or []}
    if PLAIN_TCP not in seconds:
        return "**This was not measured.**"
    plain = seconds[PLAIN_TCP]
    rows = [("Plain TCP, both ends", "", "", plain, 1)]
    for label, phase in CPU_WORK.items():
        nodes, ranks = seconds.get(f"{phase}: nodes"), seconds.get(f"{phase}: ranks")
        if nodes is not None:
            rows.append((label, nodes, ranks, nodes + ranks, (nodes + ranks) / plain))
    return table(["CPU seconds per GiB", "Nodes", "Ranks", "Total", "Times plain TCP"], rows)


def render_checkpoint(reports):
    """Return a table of the results in CHECKPOINT."""

    def find(section, name):
        for result in reports[section].get("results") or []:
            if result["name"] == name and result["unit"] != f"of {HOSTS_BASELINES['rclone']}":
                return describe(result), spread(result)
        return "not measured", ""

    rows = [(label, *find(*key)) for label, key in CHECKPOINT.items()]
    return table(["Measurement", "Result", "Range of rounds"], rows)


def select(reports, keys):
    """Return those ratios in keys, a table such as SUMMARY, that exist, by label."""
    ratios = {
        (section, result["name"], result["unit"].removeprefix("of ")): result
        for section, report in reports.items()
        for result in speed_ratios(report)
    }
    return {label: ratios[key] for label, key in keys.items() if key in ratios}


def render_headline(reports):
    """Return a table of the results in HEADLINE."""

    def compare(keys):
        results = select(reports, keys)
        if len(results) < len(keys):
            return "not measured"
        return ", ".join(f"{cell(r['value'])}{TIMES} {label}" for label, r in results.items())

    rows = [(task, compare(keys)) for task, keys in HEADLINE.items()]
    return table(["Task", "kvd's speed"], rows)


def render_summary(summary):
    """Write the summary chart and return its paragraphs."""
    labeled = [result | {"name": label} for label, result in summary.items()]
    chart(labeled).savefig(RESULTS / "summary.svg", metadata={"Date": None})
    rows = [
        (label, describe(result), spread(result)) if result else (label, "not measured", "")
        for label, result in zip(SUMMARY, map(summary.get, SUMMARY), strict=True)
    ]
    image = "![Throughput of kvd relative to the alternatives](performance/summary.svg)"
    return f"{image}\n\n{table(['Task', 'Throughput', 'Range of rounds'], rows)}"


def replace_regions(path, regions):
    pattern = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
    path.write_text(pattern.sub(lambda m: f"{m[1]}{regions[m[2]]}\n\n{m[3]}", path.read_text()))


def main():
    matplotlib.rcParams.update({"font.size": 9, "svg.hashsalt": "kvd"})  # keeps SVG IDs stable
    reports = {section: load(section) for section in SECTIONS}
    regions = {s: "\n\n".join(render_section(s, r)) for s, r in reports.items()}
    regions["losses"] = render_losses(reports)
    regions["links"] = render_hosts(reports["hosts"])
    regions["cpu"] = render_cpu(reports["hosts"])
    regions["checkpoint"] = render_checkpoint(reports)
    summary = select(reports, SUMMARY)
    regions["summary"] = render_summary(summary)
    replace_regions(ROOT / "docs/performance.md", regions)
    regions["headline"] = render_headline(reports)
    replace_regions(ROOT / "README.md", regions)
    missing = [section for section, report in reports.items() if not report]
    missing += [label for label in SUMMARY if label not in summary]
    if "not measured" in regions["headline"]:
        missing.append("rows of the README's table")
    if missing:
        sys.exit(f"the report is incomplete; these are missing: {'; '.join(missing)}")


if __name__ == "__main__":
    main()
