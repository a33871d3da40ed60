"""Builds container images from the host's files, as archives in the format of `docker save`."""

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import redis

from .layout import PAUSE
from .programs import busybox

PONTOON = "localhost/pontoon"
SERVER = "localhost/pontoon-server"
REDIS = "localhost/redis:1"
CLIENT = "localhost/client:1"
USER = 10001

WRITER = Path(__file__).with_name("writer_pod.py")
ENTRYPOINT = Path(__file__).resolve().parents[4] / "cluster/docker-entrypoint.sh"
ROOT_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}

# Prints the files of the modules that the writer needs, including those that load on first use.
LIST_MODULES = """
import sys, encodings.idna, encodings.ascii, encodings.latin_1, kube.writer_pod, redis
redis.Redis.from_url("rediss://localhost").connection_pool.make_connection()
for module in list(sys.modules.values()):
    print(getattr(module, "__file__", None) or "", getattr(module, "__cached__", None) or "")
"""


def output(*command):
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


class Layer:
    """The files of an image, by their path in it."""

    def __init__(self):
        self.files = {"/bin/busybox": busybox()}
        applets = set(output(busybox(), "--list").split()) - {"busybox"}
        self.links = {f"/bin/{applet}": "busybox" for applet in sorted(applets)}

    def add_program(self, path, source):
        self.files[str(path)] = source
        for library in re.findall(r"(/\S+) \(", output("ldd", source)):
            self.files[library] = library

    def archive(self):
        content = io.BytesIO()
        with tarfile.open(fileobj=content, mode="w", dereference=True) as tar:
            # Modification times are kept, because Python compares them with its compiled files.
            for path, source in self.files.items():
                entry = tar.gettarinfo(source, path)
                entry.mode = 0o755
                with open(source, "rb") as file:
                    tar.addfile(entry, file)
            for path, target in self.links.items():
                entry = tarfile.TarInfo(path.lstrip("/"))
                entry.type, entry.linkname = tarfile.SYMTYPE, target
                tar.addfile(entry)
        return content.getvalue()

    def save(self, path, tags, **config):
        layer = self.archive()
        config["Env"] = ["PATH=/usr/local/bin:/bin", *config.get("Env", [])]
        image = {
            "architecture": ARCHITECTURES[os.uname().machine],
            "os": "linux",
            "config": {"User": f"{USER}:{USER}", **config},
            "rootfs": {
                "type": "layers",
                "diff_ids": ["sha256:" + hashlib.sha256(layer).hexdigest()],
            },
        }
        manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"]}]
        contents = {
            "layer.tar": layer,
            "config.json": json.dumps(image).encode(),
            "manifest.json": json.dumps(manifest).encode(),
        }
        with tarfile.open(path, "w") as tar:
            for name, content in contents.items():
                entry = tarfile.TarInfo(name)
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))


def save_pause(path):
    Layer().save(path, [PAUSE], Entrypoint=["sleep", "2147483647"])


def save_pontoon(path, binary, tags, mocks_ca):
    """Like the Dockerfile's image, without the symbols, which would double the time to import."""
    stripped = path.with_suffix(".stripped")
    output("strip", "-o", stripped, binary)
    layer = Layer()
    layer.add_program("/usr/local/bin/pontoon", stripped)
    layer.add_program("/usr/local/bin/openssl", shutil.which("openssl"))
    layer.files[str(ROOT_CERTIFICATES)] = ROOT_CERTIFICATES
    layer.files["/etc/ssl/certs/mocks.pem"] = mocks_ca
    names = [f"{PONTOON}:{tag}" for tag in tags]
    layer.save(path, names, Entrypoint=["pontoon"], Env=["MALLOC_MMAP_THRESHOLD_=1048576"])
    stripped.unlink()


def save_server(path, binary, tags):
    """Like the Dockerfile's target `server`, with the same shell and tools for scripts."""
    stripped = path.with_suffix(".stripped")
    output("strip", "-o", stripped, binary)
    layer = Layer()
    layer.add_program("/usr/local/bin/pontoon", stripped)
    layer.links["/usr/local/bin/redis-server"] = "pontoon"
    layer.files[f"/usr/local/bin/{ENTRYPOINT.name}"] = ENTRYPOINT
    layer.files[str(ROOT_CERTIFICATES)] = ROOT_CERTIFICATES
    for program in ("redis-cli", "sh", "bash", "od", "sed", "tr"):
        layer.add_program(f"/usr/local/bin/{program}", shutil.which(program))
    names = [f"{SERVER}:{tag}" for tag in tags]
    layer.save(path, names, Entrypoint=[ENTRYPOINT.name], Cmd=["redis-server"])
    stripped.unlink()


def save_redis(path):
    layer = Layer()
    layer.add_program("/usr/local/bin/redis-server", shutil.which("redis-server"))
    layer.save(path, [REDIS], Cmd=["redis-server"])


def save_client(path):
    """redis-cli, and this Python with redis-py and the writer, at the paths they have here."""
    layer, python = Layer(), Path(sys.executable).resolve()
    layer.add_program("/usr/local/bin/redis-cli", shutil.which("redis-cli"))
    layer.add_program(python, python)
    layer.links["/usr/local/bin/python3"] = str(python)
    layer.files["/writer.py"] = WRITER
    script = f"import sys; sys.path.insert(0, {str(WRITER.parents[1])!r})\n{LIST_MODULES}"
    for file in filter(os.path.exists, output(sys.executable, "-c", script).split()):
        if file.endswith(".so"):
            layer.add_program(file, file)
        else:
            layer.files[file] = file
    # redis-py imports more on its error paths.
    sources = [*Path(os.__file__).parent.glob("*.py"), *Path(redis.__file__).parent.rglob("*.py")]
    layer.files.update({str(source): source for source in sources})
    packages = [directory for directory in sys.path if directory.endswith("site-packages")]
    layer.save(path, [CLIENT], Cmd=["sh"], Env=["PYTHONPATH=" + ":".join(packages)])
