"""Draw the curves of a soak as one SVG picture, with the geometry of the console's charts."""

from __future__ import annotations

from itertools import groupby

from nokv.console.chart import chart

COLUMNS, WIDTH, HEIGHT = 7, 270, 140
STYLE = """text {font: 10px sans-serif} .name {font-size: 12px} .unit {font: bold 15px sans-serif}
path {fill: none; vector-effect: non-scaling-stroke}"""
HEADINGS = {
    "bytes": "Disks and bucket, MiB",
    "memory": "Memory, MiB",
    "fixed": "Records with a fixed lifetime",
}


def _panel(curve):
    unit, _, subject = curve.name.partition(": ")
    scale = 1 << 20 if unit in {"bytes", "memory"} else 1
    line = [(seconds / 60, value / scale) for seconds, value in curve.points]
    ends = () if curve.ceiling is None else (line[len(line) // 4], line[-1])
    drawn = chart([line, [(x, curve.ceiling / scale) for x, _ in ends]], is_log=False)
    colour = "#c00" if curve.grows else "#05a"
    yield f'<text class="name" y="-8" fill="{colour}">{subject}{" GROWS" * curve.grows}</text>'
    for x, label in drawn.across:
        yield f'<text x="{2 * x}" y="104" text-anchor="middle">{label}</text>'
    for y, label in drawn.up:
        yield f'<text x="-4" y="{0.9 * y + 3}" text-anchor="end">{label}</text>'
    yield '<g transform="scale(2 0.9)"><rect width="100" height="100" fill="#f4f4f4"/>'
    yield f'<path d="{drawn.paths[0]}" stroke="{colour}"/>'
    yield f'<path d="{drawn.paths[1]}" stroke="#555" stroke-dasharray="4"/></g>'


def picture(curves) -> str:
    """Return a chart for each curve. Its ceiling is a dashed line."""
    parts, top = [], 0
    for unit, same in groupby(curves, lambda curve: curve.name.partition(":")[0]):
        heading = HEADINGS.get(unit, unit.capitalize())
        parts.append(f'<text class="unit" x="10" y="{top + 20}">{heading}, by minute</text>')
        for n, curve in enumerate(same):
            x, y = 55 + n % COLUMNS * WIDTH, top + 50 + n // COLUMNS * HEIGHT
            parts += f'<g transform="translate({x} {y})">', *_panel(curve), "</g>\n"
        top = y + HEIGHT - 20
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{COLUMNS * WIDTH}" height="{top}">'
        f'<style>{STYLE}</style><rect width="100%" height="100%" fill="white"/>'
        f"{''.join(parts)}</svg>"
    )
