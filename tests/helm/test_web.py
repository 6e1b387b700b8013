"""Tests what the chart makes for `spillway web`. test_chart.py lints the same cases, and checks
them against Kubernetes' schemas."""

from __future__ import annotations

import argparse
import re
from pathlib import Path

import helm_python
import pytest
from spillway.system.telemetry.otlp import SHUTDOWN_SECONDS
from spillway.web.incoming.hook_file import Hook, load_hooks
from spillway.web.incoming.signatures import SENDERS
from spillway.web.program import CLOSE_SECONDS, GRACE_SECONDS, parser

from tests.helm.chart import Object, Values, chart, complete, find, golden_refusal, render
from tests.helm.test_chart import ALL_TLS, CASES, SECURE, SIGNED, WEB_CASES

NAME = "queue-spillway-web"
ROUTE = {"enabled": True, "parentRefs": [{"name": "public"}]}
INGRESS = {"enabled": True, "host": "queue.example.com"}


def pod_of(objects: list[Object]) -> Object:
    """Returns the spec of the web pods."""
    return find(objects, "Deployment", NAME)["spec"]["template"]["spec"]  # type: ignore[no-any-return]


def options_of(objects: list[Object]) -> argparse.Namespace:
    """Returns what the program's parser makes of the rendered command."""
    (container,) = pod_of(objects)["containers"]
    assert container["command"] == ["/opt/spillway/bin/spillway", "web"]
    return parser().parse_args(container["args"])


def with_web(values: Values, **web: object) -> Values:
    """Returns the values with web pods."""
    return {**values, "web": {"enabled": True, **web}}


@pytest.mark.parametrize("case", WEB_CASES)
def test_the_program_takes_its_command(case: str) -> None:
    """The program's parser accepts the command. Probes and the service use its port and protocol.
    Only without tokens is it insecure."""
    objects = render(CASES[case])
    options, (container,) = options_of(objects), pod_of(objects)["containers"]
    scheme = "https" if options.https_cert else "http"

    assert container["ports"][0] == {
        "name": "web",
        "containerPort": int(options.listen.rpartition(":")[2]),
    }
    assert [
        container[f"{which}Probe"]["httpGet"] for which in ("startup", "readiness", "liveness")
    ] == [
        {"port": "web", "path": path, "scheme": scheme.upper()}
        for path in ("/livez", "/readyz", "/livez")
    ]
    service = find(objects, "Service", NAME)["spec"]
    assert [(port["targetPort"], port["appProtocol"]) for port in service["ports"]] == [
        ("web", scheme)
    ]
    assert (
        service["selector"]
        == find(objects, "Deployment", NAME)["spec"]["template"]["metadata"]["labels"]
    )

    assert options.allow_insecure == ("auth" not in CASES[case])
    assert options.behind_proxy == (scheme == "http" and not options.allow_insecure)


@pytest.mark.parametrize("case", WEB_CASES)
def test_other_objects_stay_as_they_are(case: str) -> None:
    """Switching web pods on changes no other object, so it restarts no node."""

    def others(values: Values) -> list[Object]:
        return [
            one
            for one in render(values)
            if one["metadata"]["name"] != NAME and one["kind"] != "Secret"
        ]

    assert others(CASES[case]) == others({**CASES[case], "web": {}})


@pytest.mark.parametrize(
    ("web", "own"), [({}, set()), ({"hooks": [SIGNED], "tokenSecret": "hooks"}, {"hooks"})]
)
def test_pods_get_no_secret_that_they_do_not_need(web: Values, own: set[str]) -> None:
    """Web pods have a token only if they are given one. They never get the admin token or the key
    of the nodes."""
    pod = pod_of(render(with_web({**SECURE, **ALL_TLS}, behindProxy=True, **web)))
    secrets = {
        one["secret"]["secretName"]: one["secret"] for one in pod["volumes"] if "secret" in one
    }
    assert secrets.keys() == {"queue-spillway-clients-tls", "queue-spillway-client-tls", *own}
    assert secrets["queue-spillway-clients-tls"]["items"] == [{"key": "ca.crt", "path": "ca.crt"}]
    assert ("SPILLWAY_TOKEN_FILE" in [one["name"] for one in pod["containers"][0]["env"]]) == bool(
        own
    )


def test_the_program_takes_the_allowed_origins() -> None:
    """No site may send unless it is listed, and what is no origin fails the installation instead of
    the pods."""
    origins = ["*", "https://*.shop.example", "http://[::1]:3000"]
    assert options_of(render(with_web({}))).allow_origin == []
    assert options_of(render(with_web({}, allowOrigins=origins))).allow_origin == origins
    with pytest.raises(helm_python.HelmValuesError, match="allowOrigins"):
        render(with_web({}, allowOrigins=["shop.example"]))


def test_the_program_is_told_whose_address_to_store() -> None:
    """Behind an Ingress, the caller is the controller even if the pods have their own
    certificate."""
    plain, off = options_of(render(with_web({}))), options_of(render(with_web({}, contextIp=False)))
    assert (plain.no_context_ip, plain.behind_proxy, plain.trusted_proxy, off.no_context_ip) == (
        False,
        False,
        [],
        True,
    )
    networks, ingress = (
        ["198.51.100.0/24", "2001:db8::/32"],
        {"enabled": True, "host": "queue.example.com", "tlsSecret": "public", "paths": ["/"]},
    )
    proxied = options_of(
        render(with_web(SECURE, tlsSecret="own", ingress=ingress, trustedProxies=networks))
    )
    assert (proxied.behind_proxy, proxied.trusted_proxy) == (True, networks)
    with pytest.raises(helm_python.HelmValuesError, match="trustedProxies"):
        render(with_web({}, trustedProxies=["cdn.example"]))


def test_the_program_takes_the_hooks(tmp_path: Path) -> None:
    """The program reads each hook as the values give it, with the right secrets. A changed hook
    restarts the pods."""
    odd = 'a "b" \\ <ü>: #'
    hooks = [
        {
            **SIGNED,
            "tenant": odd,
            "keyField": "repository.id",
            "secrets": [{"name": "a", "key": "old"}, {"name": "b", "key": "new"}],
        },
        {"name": "007", "destination": "events"},
    ]
    objects = render(with_web({}, hooks=hooks))
    files, *secrets = next(one for one in pod_of(objects)["volumes"] if one["name"] == "hooks")[
        "projected"
    ]["sources"]
    for name, text in find(objects, "ConfigMap", files["configMap"]["name"])["data"].items():
        (tmp_path / name).write_text(text)
    for one in secrets:
        (item,) = one["secret"]["items"]
        (tmp_path / item["path"]).write_text(f"{one['secret']['name']}/{item['key']}")
    assert load_hooks(tmp_path / options_of(objects).hooks.name) == {
        "pushes": Hook("pushes", "builds", "github", ["a/old", "b/new"], odd, "repository.id"),
        "007": Hook("007", "events"),
    }

    one, other = (
        find(made, "Deployment")["spec"]["template"]["metadata"]
        for made in (objects, render(with_web({}, hooks=hooks[:1])))
    )
    assert one["annotations"] != other["annotations"]
    assert render(
        with_web({}, hooks=[{**SIGNED, "name": sender, "sender": sender} for sender in SENDERS])
    )


def test_prometheus_and_the_collector_get_what_the_pods_measure() -> None:
    """A PodMonitor scrapes the port on which the program serves metrics, and the network policy
    lets it in."""
    objects = render(
        with_web(
            {
                "metrics": {"enabled": True, "serviceMonitor": {"enabled": True}},
                "tracing": {"otlpEndpoint": "http://collector:4318", "sampleRatio": 0.25},
            }
        )
    )
    options, monitor = options_of(objects), find(objects, "PodMonitor", NAME)["spec"]
    assert (options.otlp_endpoint, options.trace_sample_ratio) == ("http://collector:4318", 0.25)
    assert monitor["selector"] == find(objects, "Deployment", NAME)["spec"]["selector"]
    port = {
        "name": monitor["podMetricsEndpoints"][0]["port"],
        "containerPort": int(options.metrics_listen.rpartition(":")[2]),
    }
    assert port in pod_of(objects)["containers"][0]["ports"]
    assert {"ports": [{"port": one} for one in port.values()]} in find(
        objects, "NetworkPolicy", NAME
    )["spec"]["ingress"]


def test_a_stop_outlasts_open_requests() -> None:
    """A pod that stops goes on serving for a while, and the program then has the time that it
    takes. A budget limits how many may be away."""
    objects = render(with_web({}))
    pod = pod_of(objects)
    program, seconds = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert (program, seconds) == ("sleep", "15")
    assert (
        pod["terminationGracePeriodSeconds"]
        > int(seconds) + GRACE_SECONDS + 2 * CLOSE_SECONDS + SHUTDOWN_SECONDS
    )
    assert (
        find(objects, "PodDisruptionBudget", NAME)["spec"]["selector"]
        == find(objects, "Deployment")["spec"]["selector"]
    )


def test_zero_and_empty_are_not_replaced_by_defaults() -> None:
    """Values that look like missing ones take effect, and a limit can be taken out."""
    objects = render(
        with_web({}, replicas=0, graceSeconds=0, maxUnavailable="", resources={"limits": None})
    )
    (container,) = pod_of(objects)["containers"]
    assert find(objects, "Deployment")["spec"]["replicas"] == 0 and container["lifecycle"][
        "preStop"
    ]["exec"]["command"] == ["sleep", "0"]
    assert "limits" not in container["resources"]
    assert {one["kind"] for one in objects if one["metadata"]["name"] == NAME} == {
        "Deployment",
        "Service",
        "NetworkPolicy",
    }


def test_the_ingress_leads_to_the_service() -> None:
    """The Ingress has its class and certificate, and lets in only the given paths."""
    backend = {"service": {"name": NAME, "port": {"name": "web"}}}
    assert find(render(CASES["web behind an ingress"]), "Ingress")["spec"] == {
        "ingressClassName": "public",
        "tls": [{"hosts": ["queue.example.com"], "secretName": "public"}],
        "rules": [
            {
                "host": "queue.example.com",
                "http": {
                    "paths": [
                        {"path": path, "pathType": "Prefix", "backend": backend}
                        for path in ("/hooks", "/segment")
                    ]
                },
            }
        ],
    }


def test_the_route_leads_to_the_service() -> None:
    """The HTTPRoute attaches to its gateway, and lets in only the given paths. tests/go checks it
    against Gateway API's schema."""
    objects = render(CASES["web behind a gateway"])
    spec, (port,) = (
        find(objects, "HTTPRoute")["spec"],
        find(objects, "Service", NAME)["spec"]["ports"],
    )
    assert spec["parentRefs"] == [
        {
            "group": "gateway.networking.k8s.io",
            "kind": "Gateway",
            "name": "public",
            "namespace": "gateways",
            "sectionName": "https",
        }
    ]
    assert spec["hostnames"] == ["queue.example.com"] and spec["rules"] == [
        {
            "matches": [
                {"path": {"type": "PathPrefix", "value": path}} for path in ("/hooks", "/v1")
            ],
            "timeouts": {"request": "75s"},
            "backendRefs": [
                {"group": "", "kind": "Service", "name": NAME, "port": port["port"], "weight": 1}
            ],
        }
    ]


def test_network_policies_let_calls_through() -> None:
    """Web pods reach the nodes, and are no way around clientsFrom: they let in the same callers,
    unless webFrom names others."""
    clients, callers = ([{"namespaceSelector": {"matchLabels": {"team": team}}}] for team in "ab")
    for policy, sources in (
        ({}, None),
        ({"clientsFrom": clients}, clients),
        ({"clientsFrom": clients, "webFrom": callers}, callers),
    ):
        (rule,) = find(render(with_web({"networkPolicy": policy})), "NetworkPolicy", NAME)["spec"][
            "ingress"
        ]
        assert rule["ports"] == [{"port": "web"}, {"port": 8070}] and rule.get("from") == sources

    objects = render(with_web({"networkPolicy": {"clientsFrom": clients, "egress": True}}))
    nodes, web = (find(objects, "NetworkPolicy", name)["spec"] for name in ("queue-spillway", NAME))
    labels = find(objects, "Deployment")["spec"]["template"]["metadata"]["labels"]
    assert web["podSelector"]["matchLabels"] == labels and web["policyTypes"] == [
        "Ingress",
        "Egress",
    ]
    assert nodes["ingress"][0]["from"][-1]["podSelector"]["matchLabels"].items() <= labels.items()
    assert web["egress"] == [
        {"ports": [{"port": "client"}], "to": [{"podSelector": nodes["podSelector"]}]},
        {"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]},
    ]


@pytest.mark.parametrize(
    ("values", "why"),
    [
        (
            with_web({}, ingress=INGRESS),
            "web.ingress.enabled is set and auth.mode is none.*auth.mode to tokens.*port-forward",
        ),
        (
            with_web({}, service={"type": "NodePort"}),
            "web.service.type: NodePort .*auth.mode to tokens",
        ),
        (with_web({}, behindProxy=True), "web.behindProxy .*auth.mode to tokens"),
        (with_web(ALL_TLS, tlsSecret="a"), "web.enabled .*client certificate.*auth.mode to tokens"),
        (with_web({}, tokenSecret="a"), "web.tokenSecret .*auth.mode to tokens"),
        (with_web(SECURE), "unencrypted.*web.tlsSecret.*web.ingress.*web.behindProxy"),
        (
            with_web(SECURE, ingress=INGRESS, tlsSecret="a"),
            "web.ingress has no certificate.*web.ingress.tlsSecret",
        ),
        (
            with_web(
                SECURE, ingress={**INGRESS, "tlsSecret": "a"}, service={"type": "LoadBalancer"}
            ),
            "type LoadBalancer: set web.tlsSecret",
        ),
        (with_web(SECURE, ingress={"enabled": True}), "set web.ingress.host"),
        ({"web": {"ingress": INGRESS}}, "web.ingress .*set web.enabled"),
        (with_web({}, httpRoute=ROUTE), "web.httpRoute.enabled .*auth.mode to tokens"),
        (
            with_web(SECURE, httpRoute=ROUTE, tlsSecret="a"),
            "cannot see whether the gateway encrypts.*sectionName.*web.behindProxy",
        ),
        (
            with_web(SECURE, behindProxy=True, httpRoute={"enabled": True}),
            "set web.httpRoute.parentRefs",
        ),
        ({"web": {"httpRoute": ROUTE}}, "web.httpRoute .*set web.enabled"),
        (
            with_web(SECURE, behindProxy=True, tokenSecret="queue-spillway-admin-token"),
            "web.tokenSecret names the admin token.*remove web.tokenSecret",
        ),
        (with_web({}, hooks=[SIGNED, SIGNED]), 'web.hooks has the name "pushes" twice'),
        (
            with_web({}, hooks=[{"name": "a", "destination": "b", "secrets": SIGNED["secrets"]}]),
            '"a" has secrets but no sender.*github',
        ),
        (with_web(SECURE, behindProxy=True, ingress=INGRESS), "set web.ingress.paths"),
        (with_web(SECURE, behindProxy=True, httpRoute=ROUTE), "set web.httpRoute.paths"),
    ],
)
def test_the_templates_refuse(values: Values, why: str) -> None:
    """The templates refuse unsafe and contradictory values. The error names the value and the
    remedy."""
    with pytest.raises(
        helm_python.HelmRenderError, match=re.compile(why, re.DOTALL), check=golden_refusal
    ):
        render(values)


@pytest.mark.parametrize(
    ("web", "why"),
    [
        ({"hooks": [{**SIGNED, "name": "../a"}]}, "name"),
        ({"hooks": [{"name": "a"}]}, "destination"),
        ({"hooks": [{**SIGNED, "sender": "gitlab"}]}, "sender"),
        ({"hooks": [{**SIGNED, "secrets": ["in the open"]}]}, "secrets"),
        ({"hooks": [{**SIGNED, "key_field": "a"}]}, "key_field"),
        ({"ingress": {"paths": ["hooks"]}}, "paths"),
        ({"ingress": {"host": "https://queue.example.com"}}, "host"),
        ({"httpRoute": {"timeout": "75"}}, "timeout"),
        ({"httpRoute": {"parentRefs": [{"name": "a", "section": "b"}]}}, "section"),
    ],
)
def test_the_schema_refuses(web: Values, why: str) -> None:
    """The schema refuses hooks that the program would refuse, secrets written into the values, and
    what Kubernetes would refuse."""
    with pytest.raises(helm_python.HelmValuesError, match=why):
        render({"web": web})


@pytest.mark.parametrize(
    ("case", "said"),
    [
        (
            "web",
            ["http://localhost:8070", f"kubectl -n queues port-forward service/{NAME} 8070:8070"],
        ),
        (
            "web with https",
            [
                "https://localhost:8070",
                f"service/{NAME} 8070:443",
                "spillway token create console --admin '*'",
            ],
        ),
        (
            "web behind a gateway",
            ["/hooks, /v1 at queue.example.com", "admin: queue-spillway-admin-token"],
        ),
        (
            "web behind an ingress",
            ["http://localhost:8070", "/hooks, /segment at https://queue.example.com"],
        ),
    ],
)
def test_notes_say_how_to_open_the_console(case: str, said: list[str]) -> None:
    """After an installation Helm prints how to reach the console, and how to get a token if it
    needs one."""
    notes = chart().render(complete(CASES[case]), name="queue", namespace="queues")[
        "spillway/templates/NOTES.txt"
    ]
    assert all(one in notes for one in said), notes
    assert ("token create" in notes) == ("auth" in CASES[case])
