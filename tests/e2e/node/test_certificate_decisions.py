"""Compares the decisions on generated client certificates with those of `openssl verify`.

`support/certificate_chains.py` lists the deliberate differences. PONTOON_CERTIFICATE_SEED repeats
a seed, and PONTOON_CERTIFICATE_SEEDS is the number of seeds of the long test.
"""

import collections
import contextlib
import os
import random
import shutil

import pytest

from certificate_chains import DIFFERENCES, Case
from logins import open_connection, whoami
from resp import CLOSED

CASES = 150
SEEDS = int(os.environ.get("PONTOON_CERTIFICATE_SEEDS", "40"))


def compare(cluster, seed, directory):
    """Runs the cases of one seed, and counts their outcomes and differences."""
    print(f"PONTOON_CERTIFICATE_SEED={seed}")
    client, port, server_ca = cluster.client(), cluster.port(), cluster.status()["ca"]
    certificate = directory / "client.pem"
    seen, failures = collections.Counter(), []

    def is_accepted():
        return whoami(port, server_ca, certificate) != CLOSED

    for number in range(CASES):
        case = Case(random.Random(f"{seed}/{number}"), f"{seed}-{number}")
        authorities, lists = case.write(directory)
        is_valid, output = case.ask_openssl(directory)
        expected = is_valid and not case.must_refuse
        client.config_set("tls-client-ca", authorities, "tls-auth-clients", "yes")

        with contextlib.ExitStack() as stack:
            earlier = None
            if "certificate revoked" in output and is_accepted():
                earlier = open_connection(cluster, certificate=certificate)
                stack.callback(earlier.close)
                assert earlier.call("PING").startswith("-NOAUTH")
            if lists:
                client.config_set("tls-client-crl", lists)

            if is_accepted() != expected:
                verdict = "refused" if expected else "accepted"
                failures.append(f"case {number} is {verdict}: {case.changes}: {output.strip()}")
                shutil.copytree(directory, directory.with_name(f"case-{seed}-{number}"))
            elif earlier:
                assert earlier.reply() == CLOSED, f"seed {seed}, case {number}"
                seen["closed"] += 1
        seen.update(["accepted" if expected else "refused", *case.differences])

    assert not failures, f"seed {seed}:\n" + "\n".join(failures)
    return seen


def start(new_cluster, tmp_path):
    (directory := tmp_path / "case").mkdir()
    return new_cluster("hobbyist", "--unrestricted"), directory


@pytest.mark.long_lease
def test_decisions_are_those_of_openssl(new_cluster, tmp_path):
    cluster, directory = start(new_cluster, tmp_path)
    seen = compare(cluster, os.environ.get("PONTOON_CERTIFICATE_SEED", "1"), directory)

    assert min(seen["accepted"], seen["refused"]) > CASES / 5 and seen["closed"] > CASES / 30, seen
    if "PONTOON_CERTIFICATE_SEED" not in os.environ:
        assert set(seen) == {"accepted", "refused", "closed", *DIFFERENCES}


@pytest.mark.long
@pytest.mark.long_lease
@pytest.mark.parametrize("run", range(SEEDS))
def test_decisions_are_those_of_openssl_for_random_seeds(new_cluster, tmp_path, run):
    cluster, directory = start(new_cluster, tmp_path)
    assert compare(cluster, random.randrange(10**9), directory)["accepted"]
