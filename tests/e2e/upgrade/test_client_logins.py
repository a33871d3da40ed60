"""An upgrade from release 0.5.0 keeps client CAs and revocations, and encrypts the CAs' keys."""

from unittest import mock

import pytest
import redis

import harness
from harness import stop_process
from inputs import needs_release, release_binary
from resp import CLOSED

OLD_BIN = release_binary("0.5.0")

pytestmark = [needs_release("0.5.0"), pytest.mark.old_release, pytest.mark.long]


def test_the_console_encrypts_the_key_that_it_finds(new_console, tmp_path):
    with mock.patch.object(harness, "BIN", OLD_BIN):
        console = new_console()
    service_id = console.create("hobbyist")
    service, path = console.service(service_id), f"/services/{service_id}"

    def issue():
        issued = console.api("POST", f"{path}/client-certificates", {"user": "default"})[1]
        file = tmp_path / issued["serial"]
        file.write_text(issued["certificate"] + issued["key"])
        return file

    def revoke(file):
        assert console.api("DELETE", f"{path}/client-certificates/{file.name}")[0] == 204

    def user_of(file):
        """A console's service refuses ACL WHOAMI."""
        try:
            return service.client(password=None, ssl_certfile=file).client_info()["user"]
        except redis.ConnectionError:
            return CLOSED

    def has_key():
        return any(b"PRIVATE KEY" in file.read_bytes() for file in console.dir.glob("console.db*"))

    certificates = [issue() for _ in range(3)]
    revoke(certificates[0])
    assert has_key()

    stop_process(console.process)
    console.start()
    assert not has_key()
    console.wait_running(service_id)

    certificates.append(issue())
    revoke(certificates[1])
    status, settings = console.api(
        "PATCH", f"{path}/settings", {"settings": {"tls-client-crl": ""}}
    )
    assert status == 200
    assert [user_of(file) for file in certificates] == [CLOSED, CLOSED, "default", "default"]
    (cas,) = (setting["value"] for setting in settings if setting["name"] == "tls-client-ca")
    assert cas.count("BEGIN CERTIFICATE") == 1
