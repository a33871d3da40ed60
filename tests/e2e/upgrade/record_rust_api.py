"""Prints Rust code that names every public item of the library, for tests/public_paths.rs.

    python3 tests/e2e/upgrade/record_rust_api.py CHECKOUT > tests/e2e/releases/COMMIT/rust_api.in

It reads rustdoc's JSON. A method with type parameters cannot be named without a call, so those
appear as comments.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path


def rustdoc_json(checkout):
    """The documentation of every library of the workspace."""
    # JSON output is unstable. Only rustdoc gets RUSTC_BOOTSTRAP: build scripts would rerun for it.
    with tempfile.TemporaryDirectory() as scratch:
        wrapper = Path(scratch, "rustdoc")
        flags = "-Z unstable-options --output-format json --document-hidden-items"
        wrapper.write_text(f'#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc "$@" {flags}\n')
        wrapper.chmod(0o755)
        cargo = ["cargo", "doc", "--workspace", "--no-deps", "--locked", "--lib"]
        subprocess.run(cargo, cwd=checkout, env={**os.environ, "RUSTDOC": wrapper}, check=True)
    target = Path(os.environ.get("CARGO_TARGET_DIR", Path(checkout, "target")))
    return [json.loads(file.read_text()) for file in target.glob("doc/pontoon*.json")]


def definitions(crates):
    """Every item with the crate that defines it, by its path there and its kind."""
    return {
        (*summary["path"], summary["kind"]): (crate, crate["index"][id])
        for crate in crates
        for id, summary in crate["paths"].items()
        if summary["crate_id"] == 0 and id in crate["index"]
    }


def resolve(defined, crate, id):
    """The crate and the item that a `use` names; the item is None for a third-party one."""
    if item := crate["index"].get(str(id)):
        return crate, item
    summary = crate["paths"][str(id)]
    if not summary["path"][0].startswith("pontoon"):
        return crate, None
    return defined[(*summary["path"], summary["kind"])]


def is_generic(inner):
    return any("lifetime" not in parameter["kind"] for parameter in inner["generics"]["params"])


def members(index, path, inner):
    """Code that names the variants, fields, methods and constants of a struct or an enum."""

    def named_fields(kind, shape):
        ids = kind[shape]["fields"] if isinstance(kind, dict) and shape in kind else []
        return "".join(f"{index[str(id)]['name']}: _, " for id in ids)

    def pattern(name, fields):
        return f"let _ = |x: {path}| matches!(x, {name} {{ {fields}.. }});"

    lines = []
    for variant in (index[str(id)] for id in inner.get("variants", [])):
        fields = named_fields(variant["inner"]["variant"]["kind"], "struct")
        lines.append(pattern(f"{path}::{variant['name']}", fields))
    if fields := named_fields(inner.get("kind"), "plain"):
        lines.append(pattern(path, fields))
    for block in (index[str(id)]["inner"]["impl"] for id in inner["impls"]):
        for item in (index[str(id)] for id in block["items"] if block["trait"] is None):
            function = item["inner"].get("function")
            comment = "// " if function and is_generic(function) else ""
            lines.append(f"{comment}let _ = {path}::{item['name']};")
    return ["// " + line.removeprefix("// ") for line in lines] if is_generic(inner) else lines


def walk(defined, path, crate, item):
    [(kind, inner)] = item["inner"].items()
    if kind == "module":
        for child in (crate["index"][str(id)] for id in inner["items"]):
            use = child["inner"].get("use")
            owner, target = resolve(defined, crate, use["id"]) if use else (crate, child)
            if use and use["is_glob"]:
                yield from walk(defined, path, owner, target)
            elif name := use["name"] if use else child["name"]:
                yield f"use {path}::{name} as _;"
                if target:
                    yield from walk(defined, f"{path}::{name}", owner, target)
    elif kind in ("struct", "enum"):
        yield from members(crate["index"], path, inner)


if __name__ == "__main__":
    defined = definitions(rustdoc_json(sys.argv[1]))
    code = set(walk(defined, "pontoon", *defined["pontoon", "module"]))
    print("{", *sorted(code), "}", sep="\n")
