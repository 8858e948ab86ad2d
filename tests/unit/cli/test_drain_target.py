"""`kvctl drain` finds an instance by its ID, and a container also by its name and address."""

import pytest

from kvstore.catalog.instance import Instance, drain_key, drain_value, encode
from kvstore.services.deployment.names import UnresolvedName, find_instances

FIRST = Instance("web", "a:web-1", "10.0.0.1:80", name="web-1")
SAME_NAME_AS_FIRST = Instance("web", "b:web-1", "10.0.0.2:80", name="web-1")
SECOND = Instance("web", "a:web-2", "10.0.0.1:81", name="web-2")


def keys_of(*instances):
    return {instance.key: encode(instance) for instance in instances}


@pytest.mark.parametrize("wanted", ["a:web-2", "web-2", "web/web-2", "10.0.0.1:81", "web/10.0.0.1:81"])
def test_container_is_found(wanted):
    assert find_instances(wanted, keys_of(FIRST, SAME_NAME_AS_FIRST, SECOND), undo=False).keys() == {
        SECOND.key
    }


@pytest.mark.parametrize(
    ("wanted", "error"), [("web-1", "use web/a:web-1 or web/b:web-1"), ("api/web-2", "no instance is named")]
)
def test_ambiguous_or_unknown_name_is_rejected(wanted, error):
    with pytest.raises(UnresolvedName, match=error):
        find_instances(wanted, keys_of(FIRST, SAME_NAME_AS_FIRST, SECOND), undo=False)


def test_id_takes_precedence_over_a_name():
    plain = Instance("web", "web-2", "10.0.0.3:80")
    assert find_instances("web-2", keys_of(SECOND, plain), undo=False) == {plain.key: []}


@pytest.mark.parametrize("wanted", ["web-2", "10.0.0.1:81"])
def test_drain_of_a_stopped_container_can_be_ended(wanted):
    ((key, aliases),) = find_instances(wanted, keys_of(SECOND), undo=False).items()
    successor = Instance("web", "a:web-3", SECOND.address, name="web-3")
    keys = {
        drain_key(key): drain_value(0, aliases),
        drain_key(SAME_NAME_AS_FIRST.key): b"x",
        **keys_of(successor),
    }
    assert find_instances(wanted, keys, undo=True).keys() == {SECOND.key}


def test_container_name_refers_to_all_of_its_services():
    admin = Instance("admin", SECOND.id, "10.0.0.1:82", name="web-2")
    matches = find_instances("web-2", keys_of(SECOND, admin), undo=False)
    assert matches.keys() == {SECOND.key, admin.key}
    assert find_instances("admin/web-2", keys_of(SECOND, admin), undo=False).keys() == {admin.key}
    drain_keys = {drain_key(key): drain_value(0, aliases) for key, aliases in matches.items()}
    assert find_instances("web-2", drain_keys, undo=True) == matches


@pytest.mark.parametrize("name", ["", "db"])
def test_same_id_on_different_hosts_is_ambiguous(name):
    twins = [Instance(host, "primary", "10.0.0.1:80", host=host, name=name) for host in "ab"]
    with pytest.raises(UnresolvedName, match="use a/primary or b/primary"):
        find_instances("primary", keys_of(*twins), undo=False)
