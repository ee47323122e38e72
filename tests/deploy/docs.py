"""Checks the documentation: links and anchors resolve, named files exist, the index lists every page, and the
table of metrics matches the code. Pages that are longer than usual get a note.

Usage: docs.py, run from the root of the repository.
"""

import re
import subprocess
import sys
from pathlib import Path

# The usual size in bytes for all files that match a pattern.
BYTES_USUAL = {"README.md": 7_000, "deploy/docs/reference/performance.md": 8_000, "deploy/docs/guide/*.md": 80_000}
INDEX = Path("deploy/docs/README.md")
METRICS_PAGE = "deploy/docs/reference/metrics.md"
# Folders whose files are named in `code`, from the root of the repository.
ROOMS = ("broker/", "cluster/", "proto/", "tests/", "deploy/", ".ci/", ".github/")

problems = []


def expect(condition, what):
    if not condition:
        problems.append(what)


def tracked(*patterns):
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns]
    listed = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return [Path(line) for line in listed.splitlines() if Path(line).exists()]


def without_blocks(text):
    """Removes fenced and indented code blocks, which must not be parsed as Markdown."""
    text = re.sub(r"^```.*?^```$", "", text, flags=re.DOTALL | re.MULTILINE)
    return re.sub(r"^ {4,}.*$", "", text, flags=re.MULTILINE)


def anchors(text):
    """The anchors that GitHub generates for the headings."""
    found = set()
    for heading in re.findall(r"^#{1,6} +(.*?) *$", without_blocks(text), flags=re.MULTILINE):
        heading = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading)
        slug = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        count = 0
        while (name := f"{slug}-{count}" if count else slug) in found:
            count += 1
        found.add(name)
    return found


def broken_links(page, text):
    """Links of a page to files and headings of the repository that are not there."""
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", without_blocks(text)):
        if re.match(r"[a-z]+:", target):
            continue
        name, _, anchor = target.partition("#")
        file = (page.parent / name) if name else page
        if not file.exists():
            broken.append(f"{page}: the link to {target} leads nowhere")
        elif anchor and anchor not in anchors(text if file == page else file.read_text(encoding="utf-8")):
            broken.append(f"{page}: {file} has no heading for #{anchor}")
    return broken


def named_files(page, text):
    """Checks that files named in `code` exist. Text with a `:` or a space is not a file name."""
    for name in re.findall(r"`([^`\s:*{}<>]+)`", without_blocks(text)):
        if name.startswith(ROOMS):
            expect(Path(name).exists(), f"{page}: there is no {name}")


def note_sizes() -> None:
    for pattern, usual in BYTES_USUAL.items():
        size = sum(file.stat().st_size for file in tracked(pattern))
        if size > usual:
            print(f"note: {pattern} has {size} bytes; up to {usual} are usual")


def check_index() -> None:
    index = INDEX.read_text(encoding="utf-8")
    for page in tracked("deploy/docs/guide/*.md", "deploy/docs/reference/*.md", "deploy/docs/internals/*.md"):
        expect(f"]({page.relative_to(INDEX.parent)})" in index, f"{INDEX}: {page} is not listed")


def metrics_of_the_code():
    """All string literals outside tests that have the metric prefix."""
    found = set()
    for file in tracked("broker/src/*.rs", "broker/*/src/*.rs", "cluster/src/*.rs", "cluster/*/src/*.rs"):
        if file.name != "tests.rs" and not {"tests", "sim"} & set(file.parts):
            code = re.split(r"#\[cfg\(test\)\]\n(?:#\[.*\]\n)*mod \w+ \{", file.read_text(encoding="utf-8"))[0]
            found.update(re.findall(r'"(flotte_[a-z0-9_]+)"', code))
    # A target of log directives.
    return found - {"flotte_cluster"}


def check_metrics():
    told = set(re.findall(r"`(flotte_[a-z0-9_]+)`", Path(METRICS_PAGE).read_text(encoding="utf-8")))
    counted = metrics_of_the_code()
    expect(counted, "no metrics are found in the code")
    for name in sorted(counted - told):
        problems.append(f"{METRICS_PAGE}: the metric {name} is missing in its table")
    for name in sorted(told - counted):
        problems.append(f"{METRICS_PAGE}: the code has no metric {name}")


def check_that_it_finds_something():
    """Self-test: if the parser found no links, every page would pass."""
    page = Path("README.md")
    found = broken_links(page, "# One\n[a](#one) [b](#two) [c](gone.md) [d](tests/README.md#stages) [e](tests/README.md#gone)\n")
    expect(len(found) == 3, f"expected three broken links of five, found: {found}")


def main():
    check_that_it_finds_something()
    for page in tracked("*.md"):
        text = page.read_text(encoding="utf-8")
        problems.extend(broken_links(page, text))
        named_files(page, text)
    note_sizes()
    check_index()
    check_metrics()
    for problem in problems:
        print(f"error: {problem}")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
