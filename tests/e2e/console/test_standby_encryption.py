"""A console does not store the data of an encrypted source unencrypted without consent."""

import json

import pytest
from test_standby_regions import create_standby, request_standby

from disk_keys import new_key
from harness import wait_for
from regions import dev

pytestmark = pytest.mark.separate
WARNING = "stores the same data unencrypted"


@pytest.fixture
def invitation(new_cluster, tmp_path):
    east = new_cluster("hobbyist", "--disk-key", new_key(tmp_path / "east.key"))
    dev("invite", east, "--out", tmp_path / "west.json")
    return (tmp_path / "west.json").read_text()


def test_a_standby_is_encrypted_like_its_source(invitation, new_console, tmp_path):
    console = new_console("--disk-key", new_key(tmp_path / "west.key"))
    west = create_standby(console, standby_invitation=invitation)

    assert west.api("GET")["encrypted_disks"]
    wait_for("the link", lambda: west.pair()["link_up"])
    assert west.pair()["warning"] is None


@pytest.mark.long
def test_a_console_without_a_key_refuses_an_unencrypted_standby(invitation, new_console):
    console = new_console()
    status, reply = request_standby(console, standby_invitation=invitation)
    assert status == 422 and "set encrypted_disks to false" in reply["message"]

    west = create_standby(console, standby_invitation=invitation, encrypted_disks=False)
    wait_for("the warning", lambda: WARNING in (west.pair()["warning"] or ""))


@pytest.mark.long
def test_a_console_without_a_key_warns_of_an_unencrypted_standby(invitation, new_console):
    # The source may have been encrypted after it wrote the invitation.
    earlier = json.dumps(json.loads(invitation) | {"encrypted_disks": False})
    west = create_standby(new_console(), standby_invitation=earlier)

    wait_for("the warning", lambda: WARNING in (west.pair()["warning"] or ""))
    wait_for("the alert", lambda: any(WARNING in text for text in west.problems()), 120)
