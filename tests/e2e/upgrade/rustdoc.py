"""Reads the library's public items from rustdoc's JSON, and prints their types as Rust code."""

import dataclasses
import json
import os
import subprocess
import tempfile
from pathlib import Path

# Starts a type that the test cannot name: neither `pontoon::` nor a dependency exports it.
UNNAMED = "_/*"
# Rustdoc reports where an item is defined, which is often a private module. An item of another
# crate is named in the first module of MOVED or PUBLIC_MODULES that its path starts with, and
# otherwise in the crate's root, or in a top-level module of the standard library.
MOVED = {
    "futures_core::future": "futures_util::future",
    "futures_core::stream": "futures_util",
    "http_body": "tonic::codegen",
    "rand_core": "rand",
    "rustls::crypto::signer": "rustls::sign",
    "rustls_pki_types": "rustls::pki_types",
    "serde_core::de": "serde",
    "serde_core::ser": "serde",
    "tokio::runtime::task": "tokio::task",
}
PUBLIC_MODULES = """rand::rngs rustls::crypto std::os::fd std::sync::atomic tokio::io tokio::net
    tokio::runtime tokio::sync::mpsc tokio::sync::oneshot tokio::sync::watch tokio::sync
    tokio_rustls::client tokio_rustls::server tonic::body tonic::client tonic::codec tonic::codegen
    tonic::service::interceptor tonic::transport""".split()
# The crates that tests/public_paths.rs can name.
DEPENDENCIES = """anyhow bytes object_store parking_lot rand rustls serde_json std tempfile tokio
    tokio_rustls tonic""".split()


def document(checkout):
    """Runs rustdoc on the workspace, and returns the directory of its JSON files."""
    # JSON output is unstable. Only rustdoc gets RUSTC_BOOTSTRAP: build scripts would rerun for it.
    with tempfile.TemporaryDirectory() as scratch:
        wrapper = Path(scratch, "rustdoc")
        flags = "-Z unstable-options --output-format json --document-hidden-items"
        wrapper.write_text(f'#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc "$@" {flags}\n')
        wrapper.chmod(0o755)
        cargo = ["cargo", "doc", "--workspace", "--no-deps", "--locked", "--lib"]
        subprocess.run(cargo, cwd=checkout, env={**os.environ, "RUSTDOC": wrapper}, check=True)
    return Path(os.environ.get("CARGO_TARGET_DIR", Path(checkout, "target")), "doc")


def tagged(value):
    """The variant and the contents of an enum in rustdoc's JSON."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def identity(crate, id):
    """The defining path and the kind of an item, which are the same in every crate's JSON."""
    summary = crate["paths"][str(id)]
    return "::".join(summary["path"]), summary["kind"]


class Item:
    def __init__(self, crate, id):
        self.crate = crate
        self.id = id
        self.json = crate["index"][str(id)]
        self.name = self.json["name"]
        self.kind, self.inner = tagged(self.json["inner"])

    def items(self, ids):
        return [Item(self.crate, id) for id in ids]


class Library:
    """`exports` has every path under `pontoon::` with its item, or None for a third-party item."""

    def __init__(self, directory):
        crates = [json.loads(file.read_text()) for file in directory.glob("pontoon*.json")]
        self.defined = {
            identity(crate, id): Item(crate, id)
            for crate in crates
            for id, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and id in crate["index"]
        }
        exports = self.walk("pontoon", self.defined["pontoon", "module"])
        self.exports = sorted(exports, key=lambda export: (len(export[0]), export[0]))

        self.shortest_paths = {}
        for path, item in self.exports:
            if item:
                self.shortest_paths.setdefault(identity(item.crate, item.id), path)

    def resolve(self, crate, id):
        if str(id) in crate["index"]:
            return Item(crate, id)
        key = identity(crate, id)
        return self.defined[key] if key[0].startswith("pontoon") else None

    def members(self, module):
        """A module's items by name and namespace. A named item hides one from a glob."""
        named = {}
        globbed = {}
        for child in module.items(module.inner["items"]):
            use = child.inner if child.kind == "use" else None
            target = self.resolve(module.crate, use["id"]) if use else child
            if use and use["is_glob"]:
                globbed |= self.members(target)
            elif name := use["name"] if use else child.name:
                is_value = bool(target) and target.kind in ("function", "constant", "static")
                named[name, is_value] = target
        return globbed | named

    def walk(self, path, module):
        for (name, _), item in self.members(module).items():
            yield f"{path}::{name}", item
            if item and item.kind == "module":
                yield from self.walk(f"{path}::{name}", item)


def foreign_path(defined):
    """The public path of another crate's item, or None if the test does not depend on the crate."""
    for old, new in MOVED.items():
        if defined.startswith(f"{old}::"):
            return f"{new}::{defined.rsplit('::', 1)[1]}"

    crate, *modules, name = defined.split("::")
    if crate in ("core", "alloc"):
        crate = "std"
    if crate not in DEPENDENCIES:
        return None

    default = f"std::{modules[0]}" if crate == "std" else crate
    path = "::".join([crate, *modules, name])
    module = next((m for m in PUBLIC_MODULES if path.startswith(f"{m}::")), default)
    return f"{module}::{name}"


def angled(parts):
    return f"<{', '.join(parts)}>" if parts else ""


def declared(generics):
    """The parameters that a caller can name, which excludes those of `impl Trait` arguments."""
    return [p for p in generics["params"] if not p["kind"].get("type", {}).get("is_synthetic")]


@dataclasses.dataclass
class Printer:
    """Prints the types in one crate's JSON."""

    library: Library
    crate: dict
    self_type: str = "Self"
    # What an elided lifetime is printed as.
    elided: str = "'_"

    def but(self, **changes):
        return dataclasses.replace(self, **changes)

    def lifetime(self, name):
        return self.elided if name in (None, "'_") else name

    def path(self, path):
        key = identity(self.crate, path["id"])
        name = self.library.shortest_paths.get(key) or foreign_path(key[0])
        if not name:
            return f"{UNNAMED}{key[0].rsplit('::', 1)[1]}{self.arguments(path['args'])}*/"
        return name + self.arguments(path["args"])

    def arguments(self, arguments):
        if not arguments:
            return ""
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return self.call(inner["inputs"], inner["output"])

        printers = {"lifetime": self.lifetime, "type": self.type, "const": lambda c: c["expr"]}
        parts = [printers[kind](value) for kind, value in map(tagged, inner["args"])]
        for constraint in inner["constraints"]:
            kind, value = tagged(constraint["binding"])
            if kind == "equality":
                parts.append(f"{constraint['name']} = {self.type(value['type'])}")
            else:
                parts.append(f"{constraint['name']}: {self.bounds(value)}")
        return angled(parts)

    def call(self, inputs, output):
        """The signature of a closure or function pointer, which elides its own lifetimes."""
        inner = self.but(elided="'_")
        return f"({', '.join(map(inner.type, inputs))}){inner.output(output)}"

    def output(self, output):
        return f" -> {self.type(output)}" if output else ""

    def binder(self, inner):
        names = [parameter["name"] for parameter in inner["generic_params"]]
        return f"for{angled(names)} " if names else ""

    def trait(self, bound):
        maybe = "?" if bound.get("modifier") == "maybe" else ""
        return self.binder(bound) + maybe + self.path(bound["trait"])

    def bounds(self, bounds):
        def captures(names):
            return f"use<{', '.join(self.lifetime(tagged(name)[1]) for name in names)}>"

        printers = {"trait_bound": self.trait, "outlives": self.lifetime, "use": captures}
        return " + ".join(printers[kind](inner) for kind, inner in map(tagged, bounds))

    def type(self, type):
        kind, inner = tagged(type)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return {"Self": self.self_type, "never": "!"}.get(inner, inner)
            case "tuple":
                return f"({' '.join(self.type(part) + ',' for part in inner)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = f"{self.lifetime(inner['lifetime'])} ".removeprefix("'_ ")
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait":
                return f"(impl {self.bounds(inner)})"
            case "dyn_trait":
                lifetime = [self.lifetime(inner["lifetime"])] if inner["lifetime"] else []
                return f"(dyn {' + '.join([*map(self.trait, inner['traits']), *lifetime])})"
            case "function_pointer":
                inputs = [type for _, type in inner["sig"]["inputs"]]
                return f"{self.binder(inner)}fn{self.call(inputs, inner['sig']['output'])}"
            case "qualified_path":
                owner = self.type(inner["self_type"])
                if inner["trait"] and inner["trait"]["path"]:
                    owner = f"<{owner} as {self.path(inner['trait'])}>"
                return f"{owner}::{inner['name']}{self.arguments(inner['args'])}"
        raise ValueError(f"unknown kind of type: {kind}")

    def parameters(self, generics):
        """Declares generic parameters with their bounds."""
        for parameter in declared(generics):
            kind, inner = tagged(parameter["kind"])
            if kind == "const":
                yield f"const {parameter['name']}: {self.type(inner['type'])}"
            elif kind == "type":
                yield f"{parameter['name']}: {self.bounds(inner['bounds'])}".removesuffix(": ")
            else:
                yield f"{parameter['name']}: {' + '.join(inner['outlives'])}".removesuffix(": ")

    def where(self, *all_generics):
        predicates = []
        for generics in all_generics:
            for kind, inner in map(tagged, generics["where_predicates"]):
                if kind == "lifetime_predicate":
                    predicates.append(f"{inner['lifetime']}: {' + '.join(inner['outlives'])}")
                else:
                    subject = self.binder(inner) + self.type(inner["type"])
                    predicates.append(f"{subject}: {self.bounds(inner['bounds'])}")
        return f" where {', '.join(predicates)}" if predicates else ""
