"""A run that cannot destroy a protected service destroys nothing that depends on it either."""

import pytest

from opentofu import Workspace, client_of, service_ids, tofu_binary

pytestmark = [pytest.mark.downloads(install=tofu_binary), pytest.mark.separate]

SERVICE = """
resource "pontoon_service" "shop" {
  count               = 1
  name                = "shop"
  plan                = "hobbyist"
  deletion_protection = true
}

resource "terraform_data" "secret" { triggers_replace = pontoon_service.shop[0].id }
"""
PARTS = """
resource "pontoon_user" "app" {
  for_each   = toset(["app"])
  service_id = pontoon_service.shop[0].id
  name       = each.key
  preset     = "all"
}

resource "pontoon_alert" "memory" {
  service_id = pontoon_service.shop[0].id
  metric     = "memory"
  threshold  = 80
}
"""
SHOP = "pontoon_service.shop[0]"


@pytest.fixture
def console(new_console):
    return new_console()


@pytest.fixture
def tofu(console, tmp_path):
    tofu = Workspace(tmp_path / "tofu", console)
    tofu.write(SERVICE + PARTS)
    tofu.apply()
    return tofu


def assert_user_works(tofu):
    resources = tofu.resources()
    login = {"username": "app", "password": resources["pontoon_user.app"]["password"]}
    assert client_of(resources["pontoon_service.shop"], **login).ping()


def assert_refused(tofu, *args):
    def ids():
        return {name: resource["id"] for name, resource in tofu.resources().items()}

    before = ids()
    output = tofu.apply(*args, status=1)
    assert ids() == before
    assert "has deletion protection" in output
    assert_user_works(tofu)


def protect(console, is_protected):
    (shop,) = service_ids(console)
    change = {"deletion_protection": is_protected}
    assert console.api("PATCH", f"/services/{shop}", change)[0] == 200


def test_a_tainted_service_keeps_its_dependents(tofu):
    tofu.run("taint", SHOP)
    assert_refused(tofu)
    tofu.run("untaint", SHOP)
    tofu.assert_settled()


def test_a_protection_that_the_configuration_omits_is_kept(tofu):
    tofu.write(SERVICE.replace("true", 'true\nallow_list = ["127.0.0.0/8", "::1"]') + PARTS)
    tofu.apply()

    tofu.write(SERVICE.replace("deletion_protection = true", "") + PARTS)
    tofu.assert_settled()


@pytest.mark.long
def test_a_tainted_service_is_replaced_only_without_protection(console, tofu):
    before = service_ids(console)
    tofu.run("taint", SHOP)
    for flag in "-refresh=false", "-parallelism=1", "-destroy", f"-target={SHOP}":
        assert_refused(tofu, flag)

    creates_first = SERVICE.replace("true\n", "true\nlifecycle { create_before_destroy = true }\n")
    renamed = SERVICE.replace('= "shop"', '= "store"')
    for configuration in "", SERVICE, renamed + PARTS, creates_first + PARTS:
        tofu.write(configuration)
        assert_refused(tofu)
    assert service_ids(console) == before

    protect(console, False)
    assert "Warning" not in tofu.apply()
    (successor,) = service_ids(console)
    assert successor not in before
    assert_user_works(tofu)


@pytest.mark.long
def test_protection_that_is_newer_than_the_state_or_the_plan_holds(console, tofu):
    tofu.write(SERVICE.replace("true", "false") + PARTS)
    tofu.apply()
    flags = "-destroy", f"-replace={SHOP}"

    protect(console, True)
    for flag in flags:
        assert_refused(tofu, flag, "-refresh=false")

    for flag in flags:
        protect(console, False)
        tofu.run("plan", flag, "-out=saved")
        protect(console, True)
        assert "has deletion protection now" in tofu.apply("saved", status=1)
        assert "pontoon_alert.memory" in tofu.resources()
        assert_user_works(tofu)

    tofu.write(SERVICE)
    protect(console, False)
    assert "1 changed, 2 destroyed" in tofu.apply()


@pytest.mark.long
def test_protection_allows_changes_that_keep_the_service(console, tofu):
    tofu.run("taint", 'pontoon_user.app["app"]')
    assert "2 added, 0 changed, 2 destroyed" in tofu.apply("-replace=pontoon_alert.memory")
    assert_user_works(tofu)

    # The parts move to a new service of the same name.
    pair = SERVICE.replace("= 1", "= 2")
    tofu.write(pair + PARTS.replace("[0]", "[1]"))
    assert "3 added, 0 changed, 2 destroyed" in tofu.apply()
    tofu.write(pair)
    assert "0 added, 0 changed, 2 destroyed" in tofu.apply()

    other = 'resource "pontoon_service" "other" {\n name = "other"\n plan = "hobbyist"\n}\n'
    tofu.write(other + "removed {\n from = pontoon_service.shop\n lifecycle { destroy = false }\n}")
    tofu.apply()
    assert len(service_ids(console)) == 3
