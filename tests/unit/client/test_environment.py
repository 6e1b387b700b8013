"""Tests which options a client takes from the variables that the command line reads, too."""

from __future__ import annotations

import pytest
import trustme
from spillway.client import Client, InvalidArgument, sync
from spillway.client.programs.connecting import OPTIONS, Connection, Option, connect


@pytest.fixture(autouse=True)
def variables(monkeypatch, tmp_path):
    """Describes a cluster of two nodes, with TLS and a token."""
    for name in OPTIONS:
        monkeypatch.delenv(Option.variable(name), raising=False)
    (tmp_path / "token").write_text("secret\n")
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SPILLWAY_ADDRESS", "127.0.0.1:1, 127.0.0.2")
    monkeypatch.setenv("SPILLWAY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("SPILLWAY_TLS_CA", str(tmp_path / "ca.pem"))


def chosen(client):
    return client._seeds, client._security.token(), client._security.tls


BOTH = ["127.0.0.1:1", "127.0.0.2:7070"]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, (BOTH, "secret", True)),
        ({"token": "own"}, (BOTH, "own", True)),
        ({"token": "", "tls_ca": ""}, (BOTH, "", False)),
        ({"addresses": "127.0.0.1:1,127.0.0.2:7070"}, (BOTH, "secret", True)),
        ({"addresses": "127.0.0.1:2"}, (["127.0.0.1:2"], "", False)),
        ({"addresses": [*BOTH, "127.0.0.1:2"]}, ([*BOTH, "127.0.0.1:2"], "", False)),
    ],
)
def test_variables_apply_only_to_their_own_cluster(arguments, expected):
    assert chosen(Client(**arguments)) == chosen(sync.Client(**arguments)._client) == expected


def test_without_an_address_the_variables_are_for_the_default_one(monkeypatch):
    monkeypatch.setenv("SPILLWAY_ADDRESS", "")
    assert chosen(Client()) == (["127.0.0.1:7070"], "secret", True)
    assert chosen(Client("127.0.0.1:2")) == (["127.0.0.1:2"], "", False)


@pytest.mark.parametrize("name", ["SPILLWAY_TOKEN_FILE", "SPILLWAY_TLS_CA"])
def test_an_error_names_its_variable(monkeypatch, tmp_path, name):
    monkeypatch.setenv(name, str(tmp_path / "missing"))
    with pytest.raises(InvalidArgument, match=name):
        sync.Client()


def test_a_command_connects_only_as_it_has_resolved():
    assert chosen(connect(Connection(tuple(BOTH)))) == (BOTH, "", False)


@pytest.mark.parametrize("url", ["http://127.0.0.1:7070", "https://127.0.0.1"])
def test_a_url_is_refused_as_an_address(url):
    with pytest.raises(InvalidArgument, match="host:port"):
        Client(url)
