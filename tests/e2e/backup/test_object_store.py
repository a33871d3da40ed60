"""Backups in a remote store: its configuration, streaming uploads, and reading during a pruning."""

import json
import os
import threading
import urllib.parse
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness import pontoon
from ports import free_port


class Handler(BaseHTTPRequestHandler):
    """As much of S3 as a backup needs."""

    protocol_version = "HTTP/1.1"

    def serve(self):
        url = urllib.parse.urlsplit(self.path)
        query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
        key = urllib.parse.unquote(url.path).removeprefix("/bucket").removeprefix("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self.headers)
        status, reply, headers = self.server.before(self.command, key, query) or (
            self.server.check_condition(key, self.headers["If-None-Match"])
            or self.server.respond(self.command, key, query, body, self.headers["Range"])
        )
        self.send_response(status)
        headers = {"ETag": '"1"', "Last-Modified": self.date_time_string(), **headers}
        for name, value in {"Content-Length": len(reply), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(reply)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def log_message(self, *_):
        pass


def xml(root, content):
    return 200, f"<{root}>{content}</{root}>".encode(), {}


class Bucket(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.objects, self.uploads, self.requests = {}, {}, []
        # Sees each request first, and may answer it.
        self.before = lambda method, key, query: None
        self.ignores_conditions = False

    def variables(self):
        return {
            "AWS_ENDPOINT": self.url,
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
        }

    def check_condition(self, key, if_none_match):
        if if_none_match == "*" and key in self.objects and not self.ignores_conditions:
            return 412, b"", {}

    def listing(self, keys):
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        rest = f"<Size>1</Size><LastModified>{now}</LastModified>"
        return xml(
            "ListBucketResult", "".join(f"<Contents><Key>{k}</Key>{rest}</Contents>" for k in keys)
        )

    def keys(self, prefix):
        return sorted(key for key in self.objects if key.startswith(prefix))

    def respond(self, method, key, query, body, byte_range):
        if "list-type" in query:
            return self.listing(self.keys(query["prefix"]))
        if "delete" in query:
            key = body.decode().split("<Key>")[1].split("</Key>")[0]
            self.objects.pop(key, None)
            return xml("DeleteResult", f"<Deleted><Key>{key}</Key></Deleted>")
        if "uploads" in query:
            self.uploads[key] = {}
            return xml("InitiateMultipartUploadResult", "<UploadId>1</UploadId>")
        if "partNumber" in query:
            self.uploads.get(key, {})[int(query["partNumber"])] = body
        elif "uploadId" in query:
            parts = self.uploads.pop(key)
            if method == "POST":
                self.objects[key] = b"".join(parts[number] for number in sorted(parts))
                return xml("CompleteMultipartUploadResult", "<ETag>1</ETag>")
        elif method == "PUT":
            self.objects[key] = body
        elif key not in self.objects:
            return 404, b"", {}
        elif method == "DELETE":
            del self.objects[key]
        elif byte_range:
            first, last = map(int, byte_range.removeprefix("bytes=").split("-"))
            whole = self.objects[key]
            covered = {"Content-Range": f"bytes {first}-{last}/{len(whole)}"}
            return 206, whole[first : last + 1], covered
        else:
            return 200, self.objects[key], {}
        return 200, b"", {}


@pytest.fixture
def new_bucket():
    buckets = []

    def start():
        buckets.append(Bucket())
        threading.Thread(target=buckets[-1].serve_forever).start()
        return buckets[-1]

    yield start
    for bucket in buckets:
        bucket.shutdown()
        bucket.server_close()


class Archive:
    """The backups of one cluster in a bucket."""

    def __init__(self, cluster, bucket, key):
        self.cluster, self.bucket, self.key = cluster, bucket, key
        self.id = cluster.status()["cluster_id"]

    def run(self, verb, *args, check=True, **variables):
        environment = self.bucket.variables() | variables
        place = ["--store", "s3://bucket", "--master-key", self.key, "--output", "json"]
        of = ["--dir", self.cluster.dir] if verb == "take" else ["--service", self.id]
        done = pontoon("backup", verb, *place, *of, *args, env=environment, check=check)
        return json.loads(done.stdout) if check else done

    def prune(self):
        self.run("prune", "--before", "2200-01-01T00:00:00Z")


@pytest.fixture
def archive(new_cluster, new_bucket, tmp_path):
    pontoon("backup", "key", "--out", tmp_path / "master.key")
    return Archive(new_cluster(), new_bucket(), tmp_path / "master.key")


def test_unprefixed_variables_do_not_configure_the_store(archive, new_bucket):
    unrelated = new_bucket()

    archive.run("take", TOKEN="of another program", ENDPOINT=unrelated.url)

    assert not unrelated.requests
    assert not any("x-amz-security-token" in headers for headers in archive.bucket.requests)


def test_a_store_without_conditional_writes_is_refused(archive):
    for _ in "creates the probe", "finds the probe":
        taken = archive.run("take", check=False)
        assert taken.returncode == 0 and "conditional" not in taken.stderr

    archive.bucket.ignores_conditions = True
    refused = archive.run("take", check=False)
    assert refused.returncode == 1 and "ignores conditional writes" in refused.stderr
    assert len(archive.run("list")["manifests"]) == 2

    assert "create the empty object single-writer in" in refused.stderr
    archive.bucket.objects["single-writer"] = b""
    archive.run("take")
    assert len(archive.run("list")["manifests"]) == 3

    refused = archive.run("take", check=False, AWS_CONDITIONAL_PUT="disabled")
    assert refused.returncode == 1 and "does not support conditional writes" in refused.stderr


def test_a_conditional_write_may_succeed_although_the_store_reports_a_failure(archive):
    bucket, respond = archive.bucket, archive.bucket.respond
    failed = set()

    def fail_after_the_first_write(method, key, query, *rest):
        response = respond(method, key, query, *rest)
        if method != "PUT" or query or key in failed:
            return response
        failed.add(key)
        return 500, b"", {}

    bucket.respond = fail_after_the_first_write
    archive.run("take")
    assert any(key.endswith("/key") for key in failed)
    assert len(archive.run("list")["manifests"]) == 1


def test_the_console_refuses_a_store_that_ignores_conditional_writes(
    new_console, new_bucket, monkeypatch
):
    bucket = new_bucket()
    bucket.ignores_conditions = True
    for name, value in bucket.variables().items():
        monkeypatch.setenv(name, value)
    console = new_console("--backup-store", "s3://bucket")
    service_id = console.create("hobbyist")

    def back_up():
        return console.api("POST", f"/services/{service_id}/backups", {"base": True})

    status, answer = back_up()
    assert status >= 400 and "ignores conditional writes" in answer["message"], answer
    assert not [key for key in bucket.objects if "/manifest/" in key]

    bucket.objects["single-writer"] = b""
    status, files = back_up()
    assert status == 200 and files[0]["kind"] == "base"


def test_a_full_backup_is_streamed_and_a_failed_upload_is_aborted(archive, tmp_path):
    client, bucket = archive.cluster.client(), archive.bucket
    for number in range(20):
        client.set(number, os.urandom(1 << 20))

    [taken] = archive.run("take", TMPDIR=str(tmp_path / "missing"))["manifests"]
    assert taken["part"]["len"] > 20 << 20
    assert archive.run("prove", "--scratch", tmp_path)["keys"] == 20

    stored = set(bucket.objects)
    for refused in ("1", "3"):
        bucket.before = lambda _, __, query, number=refused: (
            (403, b"quota exceeded", {}) if query.get("partNumber") == number else None
        )
        failed = archive.run("take", check=False)
        assert failed.returncode == 1 and "quota exceeded" in failed.stderr
        assert set(bucket.objects) == stored and not bucket.uploads


def test_a_listing_that_skips_a_manifest_is_not_taken_for_damage(archive):
    bucket = archive.bucket
    for _ in range(3):
        archive.run("take")

    def skip_the_second(method, key, query):
        if "list-type" in query:
            return bucket.listing(bucket.keys(query["prefix"])[::2])

    bucket.before = skip_the_second
    assert [m["number"] for m in archive.run("list")["manifests"]] == [1, 2, 3]


@pytest.mark.parametrize("verb", ["restore", "prove"])
def test_a_reader_starts_over_when_its_backup_is_pruned(archive, tmp_path, verb):
    bucket = archive.bucket
    archive.run("take")
    newer = []

    def replace_the_backup(method, key, query):
        if method == "GET" and "/part/" in key:
            bucket.before = lambda *_: None
            archive.cluster.client().set("newer", "yes")
            newer.extend(archive.run("take")["manifests"])
            archive.prune()

    bucket.before = replace_the_backup
    flags = {"restore": ["--to", tmp_path / "new", "--port", free_port()], "prove": []}
    assert archive.run(verb, *flags[verb])["index"] == newer[0]["part"]["last"]["index"]


def test_folder_markers_and_foreign_files_are_ignored(archive, tmp_path):
    archive.run("take")
    for name in ("", "manifest/", "manifest/.DS_Store", "manifest/old/", "part/", "part/Thumbs.db"):
        archive.bucket.objects[f"{archive.id}/{name}"] = b""

    archive.run("take")
    assert len(archive.run("list")["manifests"]) == 2
    assert archive.run("restore", "--to", tmp_path / "new", "--port", free_port())["damaged"] == []


@pytest.mark.parametrize("is_verified", [False, True])
def test_pruning_keeps_the_backup_before_a_damaged_one(archive, is_verified):
    [good] = archive.run("take")["manifests"]
    archive.cluster.client().set("newer", "yes")
    [bad] = archive.run("take")["manifests"]
    if is_verified:
        archive.run("verify")
    for directory in (archive.id, f"{archive.id}/copy"):
        key = f"{directory}/{bad['part']['name']}"
        archive.bucket.objects[key] = archive.bucket.objects[key][:-16] + bytes(16)

    archive.prune()
    assert archive.run("list")["manifests"] == [good, bad]

    newest = archive.run("take")["manifests"]
    archive.prune()
    assert archive.run("list")["manifests"] == newest
    assert len(archive.bucket.keys(f"{archive.id}/check/")) == 1
