"""A Cache's settings keep the revocations and the CAs that the console has added."""

import pytest

from logins import Ca

pytestmark = pytest.mark.long

NAMES = ["tls-client-ca", "tls-client-crl", "tls-auth-clients"]


def test_a_cache_keeps_revocations_and_the_consoles_ca(namespace, tmp_path):
    own, console = Ca(tmp_path), Ca(tmp_path, "Pontoon client CA 4f")
    cache = namespace.new_cache("sessions", "hobbyist", settings={"restrictedCommands": []})
    cache.wait_ready()

    def settings_after(**settings):
        cache.change(settings=settings)
        cache.wait_ready()
        values = cache.client(decode_responses=True).config_get(*NAMES)
        return [values[name].strip() for name in NAMES]

    own_list = own.revoke(own.issue("app"))
    settings_after(tlsClientCa=own.pem, tlsClientCrl=own_list, tlsAuthClients="optional")
    consoles_list = console.revoke(console.issue("app"))
    cache.command("CONFIG", "SET", NAMES[0], own.pem + console.pem, NAMES[1], consoles_list)

    later = Ca(tmp_path, "later")
    cas, lists, _ = settings_after(tlsClientCa=later.pem, tlsClientCrl=later.revoke())
    assert cas == (later.pem + console.pem).strip()
    assert lists == (consoles_list + own_list).strip()

    removed = settings_after(tlsClientCa=None, tlsClientCrl=None, tlsAuthClients=None)
    assert removed == [console.pem.strip(), lists, "optional"]
