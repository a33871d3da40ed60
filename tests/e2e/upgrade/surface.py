"""The public surface of a binary as lines of text, one for each name that the manual shows.

record_release.py saves the lines of a release, and test_release.py checks that none of the latest
release's has gone. Hidden flags and the routes of the web console's pages are not promised.
"""

import json
import re

import yaml

from harness import REPOSITORY, pontoon
from opentofu import SOURCE
from reference_pages import info_fields, json_fields, table_rows

# The settings that the manual shows, and that CONFIG GET * leaves out.
UNLISTED_PARAMETERS = """allow-list close-subscribers-on-failover functions lua-scripting redirect
    restricted-commands""".split()


def command_line(path=()):
    """Subcommands, flags, the values of enumerated flags, and environment variables."""
    name, text = " ".join(("pontoon", *path)), pontoon(*path, "-h").stdout
    yield f"cli {name}"
    for option in re.split(r"\n(?= {2,6}-)", text.partition("\nOptions:")[2].split("\n\nEx")[0])[
        1:
    ]:
        option = " ".join(option.split())
        short, flag = re.match(r"(?:(-\w), )?(--[\w-]+)", option).groups()
        yield from (f"cli {name} {spelling}" for spelling in (short, flag) if spelling)
        for values in re.findall(r"\[possible values: (.*?)\]", option):
            yield from (f"cli {name} {flag}={value}" for value in values.split(", "))
    yield from (f"cli {name} ${variable}" for variable in re.findall(r"\[env:\s+(\w+)", text))
    listed = text.partition("\nCommands:\n")[2].split("\n\n")[0]
    for subcommand in re.findall(r"^  ([a-z][\w-]*)", listed, re.MULTILINE):
        if subcommand != "help":
            yield from command_line((*path, subcommand))


def schema_fields(prefix, schema, document):
    """The path and type of every field of an OpenAPI schema, with the values of enumerations."""
    if "$ref" in schema:
        schema = document["components"]["schemas"][schema["$ref"].rsplit("/", 1)[1]]
    for part in schema.get("oneOf", []) + schema.get("allOf", []):
        yield from schema_fields(prefix, part, document)
    for name, field in schema.get("properties", {}).items():
        yield from schema_fields(f"{prefix}.{name}", field, document)
    if isinstance(schema.get("items"), dict):
        yield from schema_fields(prefix + "[]", schema["items"], document)
    kinds = schema.get("type", [])
    for kind in [kinds] if isinstance(kinds, str) else kinds:
        yield f"{prefix}: {kind}"
    yield from (f"{prefix} = {value}" for value in schema.get("enum", []))


def rest_api(document):
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            route = f"api {method.upper()} {path}"
            yield from (f"{route} ?{field['name']}" for field in operation.get("parameters", []))
            bodies = {"request": operation.get("requestBody", {}), **operation["responses"]}
            for status, body in bodies.items():
                if status == "request" or status.startswith("2"):
                    yield route if status == "request" else f"{route} {status}"
                    for content in body.get("content", {}).values():
                        # A downloaded file has no schema.
                        schema = content.get("schema", {})
                        yield from schema_fields(f"{route} {status} ", schema, document)


def accepted_fields(prefix, schema, definitions):
    """What a JSON schema accepts: types, the values of enumerations, and required fields."""
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rsplit("/", 1)[1]]
    yield from schema_fields(prefix, {key: schema.get(key, []) for key in ("type", "enum")}, None)

    for part in schema.get("allOf", []) + schema.get("anyOf", []):
        yield from accepted_fields(prefix, part, definitions)
    for key, suffix in ("items", "[]"), ("additionalProperties", ".*"):
        if isinstance(schema.get(key), dict):
            yield from accepted_fields(prefix + suffix, schema[key], definitions)
    for name, field in schema.get("properties", {}).items():
        yield from accepted_fields(f"{prefix}.{name}", field, definitions)
    # One line for all of them, so that it goes missing when another field becomes required.
    if "properties" in schema:
        yield f"{prefix} requires {sorted(schema.get('required', []))}"


def chart_surface():
    """The chart's values and the Cache resource, which come from the checkout."""
    chart = REPOSITORY / "cluster/helm/pontoon"
    values = json.loads((chart / "values.schema.json").read_text())
    yield from accepted_fields("chart values", values, values["definitions"])

    resource = yaml.safe_load((chart / "crds/caches.yaml").read_text())["spec"]
    for version in resource["versions"]:
        if version["served"]:
            name = f"resource {resource['group']}/{version['name']} {resource['names']['kind']}"
            yield from accepted_fields(name, version["schema"]["openAPIV3Schema"], {})


def provider_surface(tofu):
    """The arguments and outputs of the Terraform provider and its resources."""
    schemas = json.loads(tofu.run("providers", "schema", "-json"))["provider_schemas"][SOURCE]
    for block, schema in {"provider": schemas["provider"], **schemas["resource_schemas"]}.items():
        attributes = schema["block"]["attributes"]
        for name, attribute in attributes.items():
            prefix = f"terraform {block}.{name}"
            yield f"{prefix}: {json.dumps(attribute['type'])}"
            yield from (f"{prefix} is {it}" for it in ("optional", "computed") if it in attribute)
            # An `output` block fails if its value becomes sensitive.
            yield f"{prefix} is {'sensitive' if 'sensitive' in attribute else 'not sensitive'}"

        required = sorted(name for name in attributes if "required" in attributes[name])
        yield f"terraform {block} requires {required}"


def reference_surface():
    """Metrics, INFO and JSON output, from the pages that test_references.py keeps current."""
    for process, (name, kind, labels, _) in table_rows("metrics"):
        metric = f"metric {process.lower()} {name}"
        yield f"{metric} {kind}"
        yield from (f"{metric} label {label}" for label in labels.split(", ") if label)
    yield from (f"info {name}" for name in info_fields())
    for commands, (path, kind) in table_rows("json"):
        yield from (f"json {command} {path}: {kind}" for command in commands.split(", "))


def node_surface(service):
    printed = pontoon("node", "--print-config").stdout
    yield from (f"node.toml {key}" for key in re.findall(r"^(?:# )?([a-z]\w*) = ", printed, re.M))
    for pattern in "*", *UNLISTED_PARAMETERS:
        yield from (f"config {name}" for name in service.command("CONFIG", "GET", pattern)[::2])


def console_surface(console, service_id):
    yield from rest_api(json.loads(console.request("GET", "/openapi.json")[1]))
    error = console.api("GET", "/services/unknown")[1]
    yield from (f"api error {path}: {kind}" for path, kind in json_fields(error))
    for setting in console.api("GET", f"/services/{service_id}/settings")[1]:
        yield f"service-setting {setting['name']}"


def collect(console, tofu):
    """The whole surface, given a running console without services and an empty workspace."""
    service_id = console.create("business")
    return {
        *command_line(),
        *reference_surface(),
        *console_surface(console, service_id),
        *node_surface(console.service(service_id)),
        *chart_surface(),
        *provider_surface(tofu),
    }
