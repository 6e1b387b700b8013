"""Checks what `spillway dev` decides to start beside its node."""

from __future__ import annotations

import sys

import pytest
from spillway.broker.companions import CompanionFlags, Plan, _keep, plan
from spillway.broker.config import NodeConfig
from spillway.broker.errors import ConfigError

from tests.golden import golden

WISHES = CompanionFlags(
    url=None, apply=None, web_listen="127.0.0.1:0", no_web=False, no_dispatch=False
)


@pytest.mark.parametrize(
    ("config", "variables", "wishes", "started"),
    [
        (NodeConfig(), {}, {}, ["web", "dispatch"]),
        (NodeConfig(), {}, {"no_web": True}, ["dispatch"]),
        (NodeConfig(), {}, {"no_dispatch": True}, ["web"]),
        (NodeConfig(listen="127.0.0.1:0"), {}, {}, []),
        (NodeConfig(auth="tokens", admin_token_file="admin"), {}, {}, ["web"]),
        (NodeConfig(auth="tokens"), {"SPILLWAY_TOKEN_FILE": "own"}, {}, ["web", "dispatch"]),
        (NodeConfig(tls_cert="node.pem"), {}, {}, []),
        (NodeConfig(tls_cert="node.pem"), {"SPILLWAY_TLS_CA": "ca.pem"}, {}, ["web", "dispatch"]),
    ],
)
def test_only_what_can_work_is_started(
    config: NodeConfig,
    variables: dict[str, str],
    wishes: dict[str, bool],
    started: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """None of them gets the node's port for metrics."""
    monkeypatch.setattr("os.environ", variables | {"SPILLWAY_METRICS_LISTEN": "127.0.0.1:9000"})
    found = plan(config, WISHES._replace(**wishes))
    assert [command[0] for command in found.servers] == started and found.environment == variables


def test_a_url_is_applied_with_private_addresses_or_refused() -> None:
    """It is not silently left out where nothing could deliver to it."""
    wishes = WISHES._replace(url="http://127.0.0.1:8080/")
    assert plan(NodeConfig(), wishes).setup[0][:5] == [
        "destination",
        "apply",
        "hello",
        "--url=http://127.0.0.1:8080/",
        "--allow-private",
    ]
    with pytest.raises(ConfigError, match="port 0"):
        plan(NodeConfig(listen="127.0.0.1:0"), wishes)


def test_the_keeper_reports_an_unexpected_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """It ends with `os._exit`, so Python itself prints nothing."""

    def fail() -> None:
        raise ValueError("surprise")

    monkeypatch.setattr("os.setsid", fail)
    monkeypatch.setattr("os._exit", sys.exit)
    with pytest.raises(SystemExit) as ended:
        _keep(Plan([], [], {}), -1, -1)
    assert ended.value.code == 1
    assert "ValueError: surprise" in golden(capsys.readouterr().err, "spillway: .*")
