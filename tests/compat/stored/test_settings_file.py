"""A fallback file of version 1 stays readable."""

import shutil
from pathlib import Path

from kvstore.client import KeyValue
from kvstore.client.sync import Client
from tools.launcher.ports import free_ports


def test_version_1_supplies_the_settings_without_a_store(tmp_path):
    path = shutil.copy(Path(__file__).parent / "settings-1/settings.json", tmp_path)
    with Client(f"127.0.0.1:{free_ports(1)[0]}") as client:
        view = client.view("config/").start()
        snapshot = view.decoded(lambda snapshot: snapshot, fallback_file=path).get()
        view.stop()
    assert dict(snapshot) == {"config/size": b"50", "config/größe": b"\xff\x00"}
    assert snapshot.revision == 3
    assert snapshot.entry("config/size") == KeyValue(b"config/size", b"50", 2, 2, 1, 0)
