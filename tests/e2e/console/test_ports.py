"""Consoles on one host do not give their services the same ports."""

import os

from harness import pontoon, stop_process
from ports import free_port

SPEC = {"name": "test", "cloud": "aws", "region": "eu-central-1", "plan": "hobbyist"}


def port_of_new_service(console):
    return console.service(console.create("hobbyist")).port()


def test_the_port_of_a_powered_off_service_stays_its_own(new_console):
    first, second = new_console(), new_console()
    service_id = first.create("hobbyist")
    port = first.service(service_id).port()
    power = ["service", "power", service_id, "--wait", "--dir", first.dir]
    pontoon(*power, "off")
    assert port_of_new_service(second) != port

    stop_process(first.process)
    first.start()
    assert port_of_new_service(second) != port
    pontoon(*power, "on")


def test_services_get_their_ports_from_the_range(new_console, monkeypatch):
    port = free_port()
    monkeypatch.setenv("PONTOON_SERVICE_PORTS", f"{port}-{port}")
    console = new_console()
    assert port_of_new_service(console) == port

    status, error = console.api("POST", "/services", SPEC)
    assert status >= 400 and "--service-ports" in error["message"]


def test_a_range_is_validated(tmp_path):
    def check(ports):
        flags = ["--dir", tmp_path / "console", "--listen", f"127.0.0.1:{free_port()}"]
        environment = {**os.environ, "PONTOON_SERVICE_PORTS": ports}
        return pontoon("console", "--check", *flags, env=environment, check=False)

    assert check("9000 - 9099").returncode == 0
    for wrong in ("9000", "9099-9000", "80-90", "9000-70000"):
        done = check(wrong)
        assert done.returncode == 2 and "FIRST-LAST" in done.stderr, wrong
    assert "ip_local_port_range" in check("1024-65535").stderr
