"""Prints a program that uses every public item of the library, for tests/public_paths.rs.

    . cluster/build-env
    python3 tests/e2e/upgrade/record_rust_api.py CHECKOUT > tests/e2e/releases/COMMIT/rust_api.in

The program calls every function with its argument types, takes every struct and enum apart, and
implements every trait. A signature with a type that cannot be named is a comment, which only
test_rust_api.py compares.
"""

import re
import sys

from rustdoc import UNNAMED, Library, Printer, angled, declared, document, identity, tagged

NO_GENERICS = {"params": [], "where_predicates": []}
# Traits that are unstable, or that programs do not rely on.
IGNORED_TRAITS = """Drop Freeze RefUnwindSafe StructuralPartialEq TrivialClone Unpin UnsafeUnpin
    UnwindSafe""".split()


def block(code):
    return f"{'// ' * (UNNAMED in code)}{{ {code} }}"


def type_parameters(generics):
    return [p["name"] for p in declared(generics) if "lifetime" not in p["kind"]]


def call(printer, path, function, outer=NO_GENERICS, more_parameters=()):
    """A function with the same signature that calls `path`."""
    generics = function["generics"]
    inputs = function["sig"]["inputs"]
    parameters = [*more_parameters, *printer.parameters(outer), *printer.parameters(generics)]
    types = [printer.type(type) for _, type in inputs]
    output = printer.output(function["sig"]["output"])

    # A method's result borrows from `self`. A free function has to say so.
    if inputs and inputs[0][0] == "self":
        borrowing = printer.but(elided="'this")
        if "'this" in borrowing.output(function["sig"]["output"]):
            parameters.append("'this")
            types[0] = borrowing.type(inputs[0][1])
            output = borrowing.output(function["sig"]["output"])

    parameters.sort(key=lambda parameter: not parameter.startswith("'"))
    names = [f"a{n}" for n in range(len(types))]
    arguments = ", ".join(f"{name}: {type}" for name, type in zip(names, types, strict=True))
    header = f"fn call{angled(parameters)}({arguments}){output}{printer.where(outer, generics)}"
    callee = f"{path}::{angled(type_parameters(generics))}".removesuffix("::")
    body = f"{callee}({', '.join(names)})"
    if function["header"]["is_async"]:
        return block(f"async {header} {{ {body}.await }}")
    return block(f"{'const ' * function['header']['is_const']}{header} {{ {body} }}")


def is_exhaustive(item):
    return "non_exhaustive" not in item.json["attrs"]


def arm(printer, path, item):
    """A match arm for a struct or variant, which checks the type of each public field."""
    kind, shape = tagged(item.inner["kind"])
    if not shape:
        return f"{path}{'()' * (kind == 'tuple')} => {{}}"

    ids = shape if kind == "tuple" else shape["fields"]
    fields = item.items(id for id in ids if id is not None)
    patterns = [f"{field.name}: f{n}" for n, field in enumerate(fields)]
    has_private = None in ids if kind == "tuple" else shape["has_stripped_fields"]
    if has_private or not is_exhaustive(item):
        patterns.append("..")

    # A reference would also accept a field that only dereferences to the type.
    checks = [f"let _: *const {printer.type(f.inner)} = f{n};" for n, f in enumerate(fields)]
    return f"{path} {{ {', '.join(patterns)} }} => {{ {' '.join(checks)} }}"


def applied(path, generics):
    return path + angled([parameter["name"] for parameter in generics["params"]])


def fields(printer, path, item):
    """A match that fails when a variant or a field is added, removed or retyped."""
    generics = item.inner["generics"]
    printer = printer.but(self_type=applied(path, generics))
    if item.kind == "struct":
        arms = [arm(printer, path, item)]
    else:
        arms = [arm(printer, f"{path}::{v.name}", v) for v in item.items(item.inner["variants"])]
        arms += [] if is_exhaustive(item) else ["_ => {}"]

    header = f"fn fields{angled([*printer.parameters(generics)])}(x: &{printer.self_type})"
    header += printer.where(generics)
    return (
        f"{'// ' * (UNNAMED in header)}{{ {header} {{ match x {{ {' '.join(sorted(arms))} }} }} }}"
    )


def same_type(printer, path, other, generics):
    header = f"fn same{angled([*printer.parameters(generics)])}(x: *mut {applied(path, generics)})"
    return block(f"{header} -> *mut {other}{printer.where(generics)} {{ x }}")


def methods(printer, impl):
    owner = printer.but(elided="'owner").type(impl.inner["for"])
    printer = printer.but(self_type=owner)
    lifetimes = ["'owner"] if "'owner" in owner else []
    for item in impl.items(impl.inner["items"]):
        path = f"<{owner}>::{item.name}"
        if item.kind == "function":
            yield call(printer, path, item.inner, impl.inner["generics"], lifetimes)
        else:
            yield f"let _: {printer.type(item.inner['type'])} = {path};"


def implemented_traits(printer, impls):
    """The compiler rejects a false bound without parameters, so lifetimes become 'static."""
    traits = {}
    for impl in (impl.inner for impl in impls):
        if impl["blanket_impl"] or impl["is_negative"] or type_parameters(impl["generics"]):
            continue
        static = printer.but(elided="'static")
        owner, trait = (
            re.sub(r"'\w+", "'static", text)
            for text in (static.type(impl["for"]), static.path(impl["trait"]))
        )
        if UNNAMED not in owner + trait and trait.rsplit("::")[-1] not in IGNORED_TRAITS:
            traits.setdefault(owner, []).append(trait)

    for owner, names in traits.items():
        yield block(f"fn implements() where {owner}: {' + '.join(sorted(names))} {{}}")


def required_item(printer, item):
    """Implements an item of a trait, with the help of another implementation, `Other`."""
    if item.kind == "assoc_type":
        return f"type {item.name} = Other::{item.name};"
    if item.kind == "assoc_const":
        return f"const {item.name}: {printer.type(item.inner['type'])} = Other::{item.name};"

    generics = item.inner["generics"]
    inputs = item.inner["sig"]["inputs"]
    arguments = ", ".join(f"{name}: {printer.type(type)}" for name, type in inputs)
    output = printer.output(item.inner["sig"]["output"])
    body = "loop {}"
    if "(impl " in output:
        names = ["loop {}" if name == "self" else name for name, _ in inputs]
        body = f"Other::{item.name}({', '.join(names)})"

    header = f"fn {item.name}{angled([*printer.parameters(generics)])}({arguments}){output}"
    prefix = "async " * item.inner["header"]["is_async"]
    return f"{prefix}{header}{printer.where(generics)} {{ {body} }}"


def trait(printer, path, item):
    """Calls every method, and implements the trait with only its required items."""
    generics = item.inner["generics"]
    name = applied(path, generics)
    bound = f"Other: {name}"
    required = []
    for member in item.items(item.inner["items"]):
        if member.kind == "function":
            method = f"<Other as {name}>::{member.name}"
            yield call(printer.but(self_type="Other"), method, member.inner, generics, [bound])
        if not (member.inner.get("has_body") or member.inner.get("value")):
            required.append(required_item(printer, member))

    header = f"impl{angled([*printer.parameters(generics), bound])} {name} for Own<Other>"
    header += f" where Self: {printer.bounds(item.inner['bounds'])}"
    yield block(f"struct Own<T>(T); {header} {{ {' '.join(sorted(required))} }}")
    if item.inner["is_dyn_compatible"] and not generics["params"]:
        if not any(line.startswith("type ") for line in required):
            yield f"let _: &dyn {path};"


def uses(library, path, item):
    printer = Printer(library, item.crate)
    shortest = library.shortest_paths[identity(item.crate, item.id)]
    match item.kind:
        case "struct" | "enum" | "type_alias" if path != shortest:
            generics = item.inner["generics"]
            yield same_type(printer, path, applied(shortest, generics), generics)
        case _ if path != shortest:
            return
        case "struct" | "enum":
            impls = item.items(item.inner["impls"])
            yield fields(printer, path, item)
            yield from implemented_traits(printer, [i for i in impls if i.inner["trait"]])
            for impl in impls:
                if not impl.inner["trait"]:
                    yield from methods(printer, impl)
        case "type_alias":
            yield same_type(printer, path, printer.type(item.inner["type"]), item.inner["generics"])
        case "function":
            yield call(printer, path, item.inner)
        case "constant" | "static":
            yield f"let _: {printer.type(item.inner['type'])} = {path};"
        case "trait":
            yield from trait(printer, path, item)


def program(library):
    lines = set()
    for path, item in library.exports:
        lines.add(f"use {path} as _;")
        if item:
            lines.update(uses(library, path, item))
    return ["{", *sorted(lines), "}"]


if __name__ == "__main__":
    print(*program(Library(document(sys.argv[1]))), sep="\n")
