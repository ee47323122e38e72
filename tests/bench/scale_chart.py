"""Draws the result of `scale` as SVG: one panel for each kind of work, with a line for each cost."""

import math

Costs = tuple[float, float, float]
COSTS = ("bytes written", "memory", "CPU")
# Colour and dashes, so that the lines also differ in grey.
STROKES = ('stroke="#0072b2"', 'stroke="#009e73" stroke-dasharray="7 3"', 'stroke="#d55e00"')
IDEAL = 'stroke="#888" stroke-dasharray="1 4"'
PANEL, LEFT, TOP, WIDTH, HEIGHT = 230, 44, 64, 165, 170


def chart(ratios: dict[str, dict[int, Costs]]) -> str:
    width = PANEL * len(ratios)
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} 310" font-family="sans-serif" font-size="12">',
             f'<rect width="{width}" height="310" fill="#fff"/>',
             '<text x="12" y="22" font-size="14" font-weight="bold">What the busiest node pays for the same work</text>']
    for place, (title, rows) in enumerate(ratios.items()):
        parts += [f'<g transform="translate({place * PANEL + LEFT} {TOP})">', *panel(title, rows), "</g>"]
    for place, (name, stroke) in enumerate(zip((*COSTS, "perfect scaling"), (*STROKES, IDEAL), strict=True)):
        left = LEFT + 140 * place
        parts += [line([(left, 292), (left + 24, 292)], stroke), f'<text x="{left + 30}" y="296">{name}</text>']
    return "\n".join([*parts, "</svg>\n"])


def panel(title: str, rows: dict[int, Costs]) -> list[str]:
    least, most = min(rows), max(rows)
    highest = max(max(row) for row in rows.values())

    def point(nodes: int, ratio: float) -> tuple[float, float]:
        return WIDTH * math.log2(nodes / least) / (math.log2(most / least) or 1), HEIGHT * (1 - ratio / highest)

    parts = [f'<text x="{WIDTH / 2 - 10}" y="-16" text-anchor="middle">{title}</text>']
    for ratio in (0, 0.25, 0.5, 0.75, 1):
        y = point(least, ratio)[1]
        parts += [f'<path d="M0 {y:.0f}h{WIDTH}" stroke="#ddd"/>', f'<text x="-6" y="{y + 4:.0f}" text-anchor="end">{ratio:g}</text>']
    parts += [f'<text x="{point(nodes, 0)[0]:.0f}" y="{HEIGHT + 16}" text-anchor="middle">{nodes}</text>' for nodes in rows]
    parts.append(f'<text x="{WIDTH / 2}" y="{HEIGHT + 32}" text-anchor="middle">nodes</text>')
    parts.append(line([point(nodes, least / nodes) for nodes in rows], IDEAL))
    return parts + [line([point(nodes, row[cost]) for nodes, row in rows.items()], stroke) for cost, stroke in enumerate(STROKES)]


def line(points: list[tuple[float, float]], stroke: str) -> str:
    joined = " ".join(f"{x:.0f},{y:.0f}" for x, y in points)
    return f'<polyline points="{joined}" fill="none" stroke-width="2" stroke-linecap="round" {stroke}/>'
