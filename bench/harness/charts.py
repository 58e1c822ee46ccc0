"""Bar charts of measured lines, as plain SVG."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Final

from bench.harness.builds import NOKV
from bench.harness.comparison import Line
from bench.harness.report import number

WIDTH: Final = 820
PANEL: Final = 400
"""Width of the chart of one line. Two are side by side."""
NAMES: Final = 92
BAR: Final = 200
"""These leave room for names and figures in a wide font, such as DejaVu Sans."""
ROW: Final = 18


def draw(title: str, note: str, lines: Sequence[Line], columns: Sequence[str]) -> str:
    """Return a chart of the medians, with a scale of its own for each line.

    It has a white background, so that it is readable on dark pages too.
    """
    shown = [one for one in columns if any(one in line.values for line in lines)]
    panel_height = ROW * len(shown) + 32
    height = 62 + panel_height * -(-len(lines) // 2)
    font = 'font-family="Helvetica, Arial, sans-serif" font-size="12" fill="#1f2937"'
    size = f'viewBox="0 0 {WIDTH} {height}" width="{WIDTH}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} {font}>',
        f"<title>{escape(title)}</title>",
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#fff"/>',
        _text(20, 26, title, ' font-size="16" font-weight="bold"'),
        _text(20, 44, note, ' fill="#4b5563"'),
    ]
    for index, line in enumerate(lines):
        x, y = 20 + index % 2 * PANEL, 74 + index // 2 * panel_height
        parts.append(_text(x, y, line.label, ' font-weight="bold"'))
        medians = {one: line.median(one) for one in shown if one in line.values}
        for column, value in medians.items():
            y += ROW
            length = max(1, round(value / max(medians.values()) * BAR))
            color = "#2563a8" if column == NOKV else "#9ca3af"
            parts += [
                _text(x, y, column),
                f'<rect x="{x + NAMES}" y="{y - 11}" width="{length}" height="13" fill="{color}"/>',
                _text(x + NAMES + length + 5, y, f"{number(value)} {line.unit.removeprefix('1')}"),
            ]
    return "\n".join([*parts, "</svg>\n"])


def _text(x: int, y: int, text: str, style: str = "") -> str:
    return f'<text x="{x}" y="{y}"{style}>{escape(text)}</text>'
