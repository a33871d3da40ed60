"""Sentinel clients that verify addresses with ROLE follow a switchover and a kill.

Each program in sentinel/ creates its clients once. It writes each line of its input to the primary,
and prints what it then reads from the replica, or `error` and the cause.

Debian 12 has no recent version of the clients other than coredis, so those are outside inputs.
"""

import os
import subprocess
from pathlib import Path

import pytest
from environments import python, variables

from harness import wait_for
from inputs import needs
from shards import Sharded

pytestmark = [
    pytest.mark.compat,
    pytest.mark.quiet,
    pytest.mark.step(name="apps"),
    pytest.mark.downloads(install=lambda: python("coredis")),
]


def outside(name, command, variable, content):
    marks = [pytest.mark.long, needs(os.environ.get(variable), f"{content} in {variable}")]
    return pytest.param(command, id=name, marks=marks)


CLIENTS = [
    pytest.param(["python", "with_coredis.py"], id="coredis"),
    outside("redis-rb", ["ruby", "with_redis.rb"], "RUBYLIB", "redis-rb 5"),
    outside("sidekiq", ["ruby", "with_sidekiq.rb"], "RUBYLIB", "Sidekiq 7"),
    outside("predis", ["php", "with_predis.php"], "PREDIS_AUTOLOAD", "Predis's autoload.php"),
    outside("rueidis", [os.environ.get("RUEIDIS_BIN")], "RUEIDIS_BIN", "with_rueidis.go's binary"),
]


class Program:
    def __init__(self, directory, service, command):
        self.log = directory.with_suffix(".log")
        self.command = command
        self.errors = []

        status = service.status()
        self.variables = variables(service) | {
            "PATH": f"{python('coredis').parent}:{os.environ['PATH']}",
            "PORT": str(status["port"]),
            "PASSWORD": status["password"],
            "SSL_CERT_FILE": status["ca"],
        }

    def start(self):
        options = {"cwd": Path(__file__).with_name("sentinel"), "env": self.variables, "text": True}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stderr=log, **pipes, **options)

    def stop(self):
        self.process.kill()
        self.process.communicate()

    def write_and_read(self, value):
        def is_read():
            print(value, file=self.process.stdin, flush=True)
            line = self.process.stdout.readline() or pytest.fail(self.log.read_text())
            if line.startswith("error"):
                self.errors.append(line.strip())
            assert line.strip() == value
            return True

        wait_for(f"the client after the {value}", is_read, 120)


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize("command", CLIENTS)
def test_a_client_follows_a_switchover_and_a_kill(command, shards, launch, record_property):
    service = launch(Sharded, "business", shards, ["--set=sentinel=true"])
    program = launch(Program, service, command)
    program.write_and_read("start")

    for shard in service.shards:
        shard.switch_over(shard.standby())
    program.write_and_read("switchover")
    record_property("figure", f"errors until the kill: {program.errors}")

    for shard in service.shards:
        shard.kill_primary()
    program.write_and_read("kill")
    record_property("figure", f"errors in all: {program.errors}")
