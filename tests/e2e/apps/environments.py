"""Installs the applications' pinned packages in the cache directory, and runs programs with them.

An installation is reused until its list in packages/ changes.
"""

import fcntl
import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

from harness import CACHE

PACKAGES = Path(__file__).parent / "packages"
INSTALLED = CACHE / "search-apps"

# The libraries report no usage, and fetch nothing when they are imported.
NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "LANGCHAIN_TRACING_V2": "false",
    "LANGSMITH_TRACING": "false",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "MEM0_TELEMETRY": "False",
    "ORT_DISABLE_TELEMETRY": "1",
    "UPSTASH_DISABLE_TELEMETRY": "1",
}


def install_once(name, pins, install):
    """Calls `install` on an empty directory, unless it has already succeeded for these `pins`."""
    directory = INSTALLED / name
    receipt = directory / "installed"
    INSTALLED.mkdir(parents=True, exist_ok=True)

    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not receipt.exists() or receipt.read_text() != pins.read_text():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            install(directory)
            shutil.copy(pins, receipt)
    return directory


def installer():
    pins = PACKAGES / "installer.txt"

    def install(directory):
        options = ["--quiet", "--disable-pip-version-check", "--target", directory]
        subprocess.run([sys.executable, "-m", "pip", "install", *options, "-r", pins], check=True)

    return install_once("installer", pins, install) / "bin/uv"


def python(name):
    """The interpreter that has the packages of packages/NAME.txt."""
    pins = PACKAGES / f"{name}.txt"

    def install(directory):
        venv.create(directory, symlinks=True)
        options = ["--quiet", "--no-deps", "--no-cache", "--system-certs", "--python", directory]
        subprocess.run([installer(), "pip", "install", *options, "-r", pins], check=True)

    return install_once(name, pins, install) / "bin/python"


def node_modules(name=""):
    """The Node.js packages of the directory packages/NAME."""
    pins = PACKAGES / name / "package-lock.json"

    def install(directory):
        shutil.copy(pins.with_name("package.json"), directory)
        shutil.copy(pins, directory)
        options = ["--silent", "--ignore-scripts", "--no-audit", "--no-fund"]
        subprocess.run(["npm", "ci", *options], cwd=directory, check=True)

    return install_once(f"node-{name}" if name else "node", pins, install) / "node_modules"


def variables(service):
    """The environment of a program that uses `service`."""
    status = service.status()
    url = f"{status['uri']}?ssl_ca_certs={status['ca']}"
    return {
        **os.environ,
        **NO_TELEMETRY,
        "REDIS_URL": url,
        "REDIS_OM_URL": url,
        "MEM0_DIR": str(INSTALLED / "mem0-home"),
        "HF_HOME": str(INSTALLED / "models"),
        # Bytecode makes later runs several times as fast, but must stay out of the checkout.
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONPYCACHEPREFIX": str(INSTALLED / "bytecode"),
    }


def http_variables(service):
    """The environment of a program that uses `service` with one of Upstash's SDKs."""
    status = service.status()
    return variables(service) | {
        "UPSTASH_REDIS_REST_URL": f"https://localhost:{status['port']}",
        "UPSTASH_REDIS_REST_TOKEN": status["password"],
        "NODE_EXTRA_CA_CERTS": status["ca"],
        "SSL_CERT_FILE": status["ca"],
        "NO_PROXY": "localhost",
        "no_proxy": "localhost",
    }


def run(service, *command, **more_variables):
    """Runs a program that must succeed, and returns its output."""
    environment = variables(service) | more_variables
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
