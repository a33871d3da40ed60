"""The public surface of a binary as lines of text, one for each name that a program may rely on.

record_release.py saves the lines of a release, and test_release.py checks that none has gone.
"""

import json
import re
import subprocess

import yaml

from harness import BIN, REPOSITORY, metrics, pontoon, wait_for
from opentofu import SOURCE
from tiered_data import wait_tiered

# What --help and CONFIG GET * leave out.
HIDDEN_SUBCOMMANDS = [("dev", "hold"), ("cluster", "hold"), ("man",)]
HIDDEN_FLAGS = [
    ("import", "--attached"),
    ("dev", "--single-shard"),
    ("backup", "archive", "--single-shard"),
    ("backup", "archive", "--stopped"),
]
HIDDEN_PARAMETERS = """allow-list close-subscribers-on-failover functions lua-scripting redirect
    restricted-commands""".split()
# The routes of the web console, which the OpenAPI document leaves out.
PAGES = """/ /live /sign-in /sign-out /new /events /events/live /members /style.css /live.js
    /services/{id} /services/{id}/live /services/{id}/settings /services/{id}/users
    /services/{id}/slow /services/{id}/clients /services/{id}/data /services/{id}/logs
    /alerts /services/{id}/backups /services/{id}/ca.pem /services/{id}/metrics
    /services/{id}/data/memory /services/{id}/alerts /services/{id}/shards /services/{id}/resize
    /services/{id}/data/indexes /services/{id}/data/prompt /services/{id}/data/hot-keys
    /services/{id}/data/export /alerts/destinations /organization""".split()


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


def hidden_command_line():
    for path in HIDDEN_SUBCOMMANDS:
        yield from command_line(path)
    for words in HIDDEN_FLAGS:
        if subprocess.run([BIN, *words, "--help"], capture_output=True).returncode == 0:
            yield "cli pontoon " + " ".join(words)


def json_fields(prefix, value):
    """The path and type of every field of a JSON value. Numeric keys count as one."""
    if isinstance(value, dict):
        for key, field in value.items():
            yield from json_fields(f"{prefix}.{'N' if key.isdigit() else key}", field)
    elif isinstance(value, list):
        for item in value:
            yield from json_fields(prefix + "[]", item)
    elif value is not None:
        yield f"{prefix}: {({bool: 'boolean', str: 'string'}).get(type(value), 'number')}"


def schema_fields(prefix, schema, document):
    """The same for an OpenAPI schema, with the values of enumerations."""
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


def metric_names(source, text):
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE):
        yield f"metric {source} {name} {kind}"
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", text, re.MULTILINE):
        yield from (f"metric {source} {name} label {key}" for key in re.findall(r'(\w+)="', labels))


def node_surface(service):
    printed = pontoon("node", "--print-config").stdout
    yield from (f"node.toml {key}" for key in re.findall(r"^(?:# )?([a-z]\w*) = ", printed, re.M))
    for pattern in "*", *HIDDEN_PARAMETERS:
        yield from (f"config {name}" for name in service.command("CONFIG", "GET", pattern)[::2])
    service.client().set("key", "value")
    info = service.command("INFO", "default")
    yield from (f"info {name}" for name in re.findall(r"^(\w+):", info, re.MULTILINE))
    yield from metric_names("node", metrics(service.primary()))
    yield from json_fields("json service.json ", service.status())
    for verb in "status", "members", "digest", "snapshot", "log":
        yield from json_fields(f"json admin {verb} ", service.admin(verb))
    status = pontoon("dev", "status", "--dir", service.dir, "--output", "json").stdout
    yield from json_fields("json dev status ", json.loads(status))


def tiered_shards_surface(service):
    """The figures that only a tiered service with shards reports."""
    wait_tiered(service)
    for section in "tiering", "cluster":
        yield from (f"info {name}" for name in service.client().info(section))
    yield from metric_names("node", metrics(service.primary()))
    status = pontoon("dev", "status", "--dir", service.dir, "--output", "json").stdout
    yield from json_fields("json dev status ", json.loads(status))


def console_surface(console, service_id):
    yield from rest_api(json.loads(console.request("GET", "/openapi.json")[1]))
    yield from json_fields("api error ", console.api("GET", "/services/unknown")[1])
    for page in PAGES:
        if console.request("GET", page.format(id=service_id))[0] != 404:
            yield f"page {page}"
    for setting in console.api("GET", f"/services/{service_id}/settings")[1]:
        yield f"service-setting {setting['name']}"

    def complete_metrics():
        text = console.request("GET", "/metrics")[1]
        last = "clients", "archived_timestamp_seconds", "verified_timestamp_seconds"
        return all(f"pontoon_service_{name}{{" in text for name in last) and text

    yield from metric_names("console", wait_for("the console's metrics", complete_metrics))


def collect(console, tofu):
    """The whole surface, given a running console without services and an empty workspace."""
    service_id = console.create("business")
    lines = {*command_line(), *hidden_command_line(), *console_surface(console, service_id)}
    lines |= {*node_surface(console.service(service_id)), *chart_surface(), *provider_surface(tofu)}

    sharded = console.service(console.create("hobbyist", "sharded", shards=2, tiered=True))
    return lines | {*tiered_shards_surface(sharded)}
