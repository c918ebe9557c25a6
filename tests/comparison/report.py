"""Writes results.md and chart.svg from results.json.

report.py FOLDER
"""

import json
import sys
from pathlib import Path
from statistics import median

import matplotlib

matplotlib.use("svg")
import matplotlib.pyplot as plt

# Okabe and Ito's colours, which readers with colour blindness can tell apart.
COLOURS = {"Mesarch": "#0072b2", "Nomad": "#009e73", "Swarm": "#e69f00"}
MARKERS = {"Mesarch": "o", "Nomad": "s", "Swarm": "D"}
# A logarithmic axis has no zero. Smaller values appear at this one.
AXIS_START_SECONDS = 0.1


def seconds(value):
    if value == 0:
        return "0"
    return f"{value:.2f}" if value < 1 else f"{value:.1f}"


def cell(values):
    if not values:
        return "no result"
    return f"{seconds(median(values))} ({seconds(min(values))}–{seconds(max(values))}, n={len(values)})"


def markdown(results):
    systems = results["systems"]
    lines = ["Seconds: median (range, number of runs). Less is better.", ""]
    lines.append("| | " + " | ".join(f"{title} {system['version']}" for title, system in systems.items()) + " |")
    lines.append("|---" * (len(systems) + 1) + "|")
    for row, values in results["rows"].items():
        lines.append(f"| {row} | " + " | ".join(cell(values.get(title)) for title in systems) + " |")

    sections = {"Failures": results["failures"], "Conditions": [results["machine"] + ".", *results["conditions"]]}
    sections.update({title: system["notes"] for title, system in systems.items()})
    for heading, items in sections.items():
        if items:
            lines += ["", f"**{heading}**", "", *(f"- {item}" for item in items)]
    return "\n".join(lines) + "\n"


def chart(results):
    """Draws points, because the length of a bar has no meaning on a logarithmic axis."""
    rows = results["rows"]
    systems = results["systems"]
    figure, axes = plt.subplots(figsize=(8, 1.2 + 0.55 * len(rows)), layout="constrained")
    for index, (title, system) in enumerate(systems.items()):
        style = {"color": COLOURS[title], "marker": MARKERS[title], "markersize": 5, "linestyle": "none"}
        axes.plot([], [], label=f"{title} {system['version']}", **style)
        for position, values in enumerate(rows.values()):
            y = position + 0.28 * (index - (len(systems) - 1) / 2)
            samples = values.get(title, [])
            low, middle, high = (max(pick(samples or [0]), AXIS_START_SECONDS) for pick in (min, median, max))
            if samples:
                axes.hlines(y, low, high, color=COLOURS[title])
                axes.plot(middle, y, clip_on=False, **style)
            text = f"{seconds(median(samples))} s" if samples else "no result"
            axes.annotate(text, (high, y), xytext=(6, 0), textcoords="offset points", va="center", fontsize=8)

    for position in range(0, len(rows), 2):
        axes.axhspan(position - 0.5, position + 0.5, color="#f1f3f5", zorder=0)
    longest = max((max(samples) for values in rows.values() for samples in values.values()), default=1)
    axes.set_xscale("log")
    axes.set_xlim(AXIS_START_SECONDS, max(longest, 1) * 2)
    axes.xaxis.set_major_formatter("{x:g} s")
    axes.set_xlabel(f"Median and range of {results['runs']} runs with default settings. Less is better.")
    axes.set_yticks(range(len(rows)), [row.replace(": ", ":\n") for row in rows])
    axes.set_ylim(max(len(rows), 1) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0, pad=8)
    axes.grid(axis="x", color="#d0d4d9", linewidth=0.6)
    axes.set_axisbelow(True)
    axes.spines[["top", "right", "left"]].set_visible(False)
    figure.legend(loc="outside upper right", ncols=len(systems), frameon=False)
    return figure


def write(folder):
    """Returns the Markdown."""
    results = json.loads((folder / "results.json").read_text())
    text = markdown(results)
    (folder / "results.md").write_text(text)
    # The chart brings its own background, so it is legible on dark pages too. Equal results give an equal file.
    with plt.rc_context({"svg.hashsalt": "comparison", "font.size": 9}):
        chart(results).savefig(folder / "chart.svg", facecolor="white", metadata={"Date": None})
    return text


if __name__ == "__main__":
    print(write(Path(sys.argv[1])))
