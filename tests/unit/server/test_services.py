"""kvstore/member/server/services.py: binding sockets."""

import socket

import pytest

from kvstore.member.server.services import bind, by_address
from kvstore.member.settings.values import client_url


def test_socket_file_of_a_killed_member_is_replaced_and_no_other_file(tmp_path):
    (tmp_path / "file").write_text("kept")
    with pytest.raises(OSError, match="Address already in use"):
        bind(client_url(f"unix://{tmp_path}/file"))
    assert (tmp_path / "file").read_text() == "kept"
    url = client_url(f"unix://{tmp_path}/clients.sock")
    for _ in range(2):  # closing leaves the file
        with bind(url), socket.socket(socket.AF_UNIX) as client:
            client.connect(url.path)
            with pytest.raises(OSError, match=r"listen unix .*clients\.sock: bind: Address already in use"):
                bind(url)


def test_http_and_https_share_a_socket():
    urls = [
        client_url(text) for text in ("http://a:1", "http://b:1", "https://a:1", "unix://f", "https://a:2")
    ]
    assert by_address(urls) == [[urls[0], urls[2]], [urls[1]], [urls[3]], [urls[4]]]


def test_connections_to_a_starting_member_are_refused_immediately():
    """The initial members of a cluster probe one another first. If a starting member accepted connections without
    responding, each probe would wait for its timeout.
    """
    with bind(client_url("http://127.0.0.1:0"), listens=False) as sock, socket.socket() as client:
        client.settimeout(5)
        with pytest.raises(ConnectionRefusedError):
            client.connect(sock.getsockname())
