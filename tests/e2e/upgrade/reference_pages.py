"""Reads and writes the pages of docs/reference/ that are generated from running processes."""

import os
import re
import textwrap

from harness import REPOSITORY

AS_IN_REDIS = "As in Redis:"


def path_of(page):
    return REPOSITORY / f"docs/reference/{page}.md"


def paragraph(text):
    return textwrap.fill(text, 100, break_long_words=False, break_on_hyphens=False)


def quoted(names):
    return ", ".join(f"`{name}`" for name in names)


def table(header, rows):
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def table_rows(page):
    """The heading and the cells of each row. Only the last cell keeps its backticks."""
    for section in path_of(page).read_text().split("\n## ")[1:]:
        heading = section.partition("\n")[0].replace("`", "")
        for row in re.findall(r"^\| (`.*) \|$", section, re.MULTILINE):
            *cells, last = row.split(" | ")
            yield heading, [*(cell.replace("`", "") for cell in cells), last]


def info_fields():
    """The meaning of each field on the page about INFO, or None for a field that Redis has."""
    lists = re.findall(rf"^{AS_IN_REDIS}(.*?)\.$", path_of("info").read_text(), re.M | re.S)
    meanings = dict(cells for _, cells in table_rows("info"))
    return dict.fromkeys(re.findall(r"`(\w+)`", "".join(lists))) | meanings


def json_fields(value, path=""):
    """The path and type of every field of a JSON value. Numeric keys count as one."""
    if isinstance(value, dict) and value:
        for key, field in value.items():
            yield from json_fields(field, f"{path}.{'N' if key.isdigit() else key}")
    elif isinstance(value, list) and value:
        for item in value:
            yield from json_fields(item, f"{path or '.'}[]")
    else:
        kinds = {bool: "boolean", str: "string", int: "number", float: "number"}
        # Null and empty values do not reveal their type.
        yield path, kinds.get(type(value))


def assert_is_checked_in(page, blocks):
    """Compares everything from a page's first section on. The introduction is written by hand."""
    path = path_of(page)
    introduction = path.read_text().partition("\n## ")[0]
    expected = introduction + "\n" + "\n\n".join(blocks) + "\n"
    if os.environ.get("UPDATE_EXPECT"):
        path.write_text(expected)

    fix = f"{path} is outdated; run this test with UPDATE_EXPECT=1"
    assert path.read_text().splitlines() == expected.splitlines(), fix
