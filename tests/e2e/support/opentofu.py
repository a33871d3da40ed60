"""Runs OpenTofu with Pontoon's provider, which is built beside the binary under test."""

import json
import os
import platform
import subprocess
from pathlib import Path

from harness import BIN, conda_binary, connect

PROVIDER = Path(BIN).with_name("terraform-provider-pontoon")
SOURCE = "terraform.local/pontoon/pontoon"
PLATFORM = {"x86_64": "linux_amd64", "aarch64": "linux_arm64"}[platform.machine()]
REQUIREMENTS = {"terraform": {"required_providers": {"pontoon": {"source": SOURCE}}}}


def tofu_binary():
    return conda_binary("opentofu", "1.11.5", "tofu")


def client_of(service, **options):
    login = {"username": service["user"], "password": service["password"], **options}
    return connect(service["port"], ssl=True, ssl_ca_data=service["ca"], **login)


def service_ids(console):
    return [found["service"]["id"] for found in console.api("GET", "/services")[1]]


class Workspace:
    """A directory with a configuration. `data_dir` stands for /usr/share, if a package is there."""

    def __init__(self, directory, console=None, data_dir=None):
        self.dir = Path(directory)
        self.dir.mkdir()
        (self.dir / "versions.tf.json").write_text(json.dumps(REQUIREMENTS))
        if not data_dir:
            data_dir = self.dir / "share"
            plugins = data_dir / "terraform/plugins" / SOURCE / "1.0.0" / PLATFORM
            plugins.mkdir(parents=True)
            # OpenTofu hashes the provider at every run, which is slow for a debug build.
            (plugins / PROVIDER.name).write_text(f"#!/bin/sh\nexec '{PROVIDER}'\n")
            (plugins / PROVIDER.name).chmod(0o755)

        self.env = {name: value for name, value in os.environ.items() if name[:3] != "TF_"}
        self.env |= {"HOME": str(self.dir), "XDG_DATA_DIRS": str(data_dir)}
        self.env |= {"TF_INPUT": "0", "TF_CLI_ARGS": "-no-color"}
        if console:
            self.env["PONTOON_CONSOLE"] = f"https://localhost:{console.port}"
            self.env["PONTOON_CONSOLE_CA"] = str(console.dir / "ca.pem")
            self.env["PONTOON_TOKEN"] = (console.dir / "token").read_text()
        self.run("init")

    def write(self, configuration):
        (self.dir / "main.tf").write_text(configuration)

    def start(self, *args, **options):
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen([tofu_binary(), *args], cwd=self.dir, env=self.env, **options)

    def run(self, *args, status=0):
        """Returns the output, with each run of white space as one space."""
        with self.start(*args) as process:
            output = process.communicate(timeout=240)[0]
        assert process.returncode == status, output
        return " ".join(output.split())

    def apply(self, *args, **options):
        return self.run("apply", "-auto-approve", *args, **options)

    def assert_settled(self):
        assert "No changes" in self.run("plan", "-detailed-exitcode")

    def resources(self):
        """The attributes of each resource, by its type and name."""
        state = json.loads((self.dir / "terraform.tfstate").read_text())
        return {
            f"{resource['type']}.{resource['name']}": resource["instances"][0]["attributes"]
            for resource in state["resources"]
        }
