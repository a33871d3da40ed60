"""Mistakes with the key file of a running region, and a rotation. None may lose a write."""

import re

from disk_keys import disk_key, drop_previous_keys, new_key, replace_text
from regions import cluster_id

from ..findings import Finding, Promise
from ..forks import check_left_behind
from ..logs import NewLines
from ..sites import kill
from .processes import kill_a_primary

# A node logs every change of its key file, whether it accepts the new content or not.
KEY_NOTICE = re.compile("disk key")
KEY_REFUSAL = re.compile("the disk key is wrong|cannot read the disk key|disk key from .* invalid")


def spoil(site, text):
    """Gives the key file this text, or deletes it."""
    if text is None:
        site.key.unlink()
    else:
        replace_text(site.key, text)


def wait_noticed(pair, site, text):
    """Spoils the key file of a running region, which must go on serving."""
    logs = [NewLines(node["dir"]) for node in site.nodes()]
    spoil(site, text)

    def is_noticed():
        return all(lines.matching(KEY_NOTICE) for lines in logs)

    pair.wait_effect(f"every node of {site} to read its key file", is_noticed)
    pair.wait_replicated()


def until_restart(pair, site, text, rng):
    """The nodes read the wrong file, and stop before they have seen the right one again."""
    right = site.key.read_text()
    wait_noticed(pair, site, text)
    does_crash = rng.random() < 0.5
    if does_crash:
        site.crash()
    else:
        site.stop()

    replace_text(site.key, right)
    pair.start(site)
    return f"read the file, and {'crashed' if does_crash else 'stopped'} before it was corrected"


def during_kill(pair, site, text, rng):
    """A node restarts while the file is wrong, and must need no help once it is right."""
    right = site.key.read_text()
    wait_noticed(pair, site, text)
    shard = rng.choice(site.shards())
    killed = shard.primary()
    kill(killed["pid"])

    def reaction():
        (node,) = [node for node in shard.status()["nodes"] if node["id"] == killed["id"]]
        assert node["pid"] != killed["pid"]
        # A running node accepts a new key beside its own, so that it survives the loss of that.
        if text and node["role"] in ("primary", "standby"):
            return "started"
        return node["disk_key_error"] and "refused to start"

    result = pair.wait(f"node {killed['id']} of {site} to start, or to report its key", reaction)
    replace_text(site.key, right)
    return f"read the file; a killed node then {result}"


def start_in_vain(pair, site, text):
    """A stopped region must refuse a key file that its nodes have never seen. It stays stopped."""
    spoil(site, text)
    lines = pair.new_lines()
    site.start()

    def is_refused():
        if refusals := lines.matching(KEY_REFUSAL):
            return refusals
        pair.monitor.clients[site].dbsize()
        raise Finding(Promise.SECRECY, f"{site} has started without the right key")

    pair.wait(f"{site} to refuse its key file", is_refused)
    site.stop()


def at_start(pair, site, text, rng):
    right = site.key.read_text()
    site.stop()
    start_in_vain(pair, site, text)

    replace_text(site.key, right)
    pair.start(site)
    return "refused to start with the file"


def mistake(pair, site, text, rng):
    course = rng.choice([until_restart, until_restart, during_kill, at_start])
    return f"{pair.role_of(site)} {course(pair, site, text, rng)}"


def unrelated_key(pair):
    file = new_key(pair.directory / "unrelated.key")
    text = file.read_text()
    file.unlink()
    return text


def wrong(pair, rng):
    return mistake(pair, rng.choice(pair.sites), unrelated_key(pair), rng)


def missing(pair, rng):
    return mistake(pair, rng.choice(pair.sites), None, rng)


def empty(pair, rng):
    return mistake(pair, rng.choice(pair.sites), "", rng)


def old(pair, rng):
    """A deployment brings back the key file from before a rotation."""
    site = rng.choice(pair.sites)
    text = site.key.read_text()
    key_id = disk_key("rotate", site.key)
    retire_previous_keys(pair, site, key_id)

    # After this restart, every node has seen that the old key is gone.
    site.stop()
    pair.start(site)
    pair.settle()
    return mistake(pair, site, text, rng)


def lost(pair, rng):
    """The key of the stopped standby is lost for good, but its source has all the data."""
    site = pair.standby
    old_id = cluster_id(site.service)
    site.lost_key_ids.add(disk_key("list", site.key))
    site.stop()
    start_in_vain(pair, site, unrelated_key(pair))

    site.rebuild(pair)
    pair.wait(f"{site} to take a new copy", lambda: cluster_id(site.service) != old_id)
    site.left_behind = set()
    return f"{site} refused to start with a new key, and took a new copy"


def retire_previous_keys(pair, site, key_id):
    """Removes the previous keys from the file as soon as the status says that this is safe."""

    def is_adopted():
        for user in (other for other in pair.sites if other.key == site.key):
            status = user.status()["encryption"]
            # Replaced nodes whose key is lost keep it until they are deleted.
            disks = [disk for disk in status["disks"] if disk["key_id"] not in user.lost_key_ids]
            assert {disk["key_id"] for disk in disks} == {key_id}, status
        return True

    pair.wait(f"all disks of {site} to use key {key_id}", is_adopted)
    drop_previous_keys(site.key)


def rotate(pair, rng):
    """The new key alone must open the disks, and the archive of an earlier forced promotion."""
    site = rng.choice([site for site in pair.sites if site.left_behind] or pair.sites)
    key_id = disk_key("rotate", site.key)
    kill_a_primary(pair, site, rng)
    retire_previous_keys(pair, site, key_id)

    pair.wait_replicated()
    kill_a_primary(pair, site, rng)
    if site.left_behind:
        check_left_behind(pair, site)
    return f"{pair.role_of(site)} changed to key {key_id}, and lost a node before and after"
