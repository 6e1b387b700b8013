"""Tests customers' sources on the production hub, whose node has two processes, so that calls are
forwarded to leaders."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qs, urlsplit

import pytest

from tests.hub import production_hub

pytestmark = pytest.mark.xdist_group("customer-sources")


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with production_hub(tmp_path_factory.mktemp("sources"), "--processes", "2") as made:
        crm = {
            "name": "crm",
            "policy": {"tenant_endpoints_max": 2},
            "http": {"url_per_tenant": True},
        }
        for destination in crm, {"name": "internal"}:
            made.call("CreateDestination", destination=destination)
        targets = [{"destination": "crm", "by_subscription": True}, {"destination": "internal"}]
        made.call("CreateRoute", route={"source": "events", "targets": targets})
        yield made


def link_for(hub, customer, *flags):
    url = json.loads(hub.run("token", "link", customer, *flags, "-o", "json"))["url"]
    return parse_qs(urlsplit(url).fragment)["token"][0]


def ask(hub, token, method, **request):
    """Returns the response, or the error's code and message as one text."""
    status, response = hub.request(f"/v1/admin/{method}", request, token=token)[:2]
    return response if status == 200 else "{code}: {message}".format(**response["error"])


def add(hub, token, customer, name):
    return ask(hub, token, "AddSources", customer=customer, names=[name])


def tenants_of(hub, customer):
    return [one["tenant"] for one in hub.call("ListSources", customer=customer)["sources"]]


def policy_of(hub, destination, tenant):
    return hub.call("GetTenant", destination=destination, tenant=tenant)["tenant"]["policy"]


def send(hub, tenant, *users):
    batch = [{"type": "track", "event": "Paid", "userId": user} for user in users]
    assert hub.request(f"/segment/events/{tenant}/v1/batch", {"batch": batch})[0] == 200


def test_an_operator_adds_a_thousand_sources_and_a_repetition_changes_nothing(hub):
    names = [f"app-{number:04}" for number in range(1000)]
    assert hub.call("AddSources", customer="large", names=names)["added"] == names
    said = hub.run("source", "add", "large", names[0], "dev")
    assert said == "large~app-0000: unchanged\nlarge~dev: added\n"
    assert tenants_of(hub, "large") == ["large", *(f"large~{name}" for name in names), "large~dev"]

    more = [f"more-{number}" for number in range(1000)]
    assert "at most 2000" in ask(hub, hub.token, "AddSources", customer="large", names=more)
    # These take two requests, of which the first would fit.
    said = hub.run("source", "add", "large", names[0], *more, code=None)
    assert "would give the customer 2001 sources" in said
    for customer, name in ("large", "Dev"), ("large", "a#2"), ("large~dev", "a"), ("l*", "a"):
        assert add(hub, hub.token, customer, name).startswith("INVALID_ARGUMENT")
    assert len(tenants_of(hub, "large")) == 1002


def test_a_link_covers_the_sources_that_were_added_only_if_asked_and_one_at_a_time(hub):
    plain, link = link_for(hub, "acme"), link_for(hub, "acme", "--sources", "--write-keys")
    assert ask(hub, f"{link}~dev", "GetCaller").startswith("UNAUTHENTICATED")
    for token, customer in (plain, "acme"), (link, "globex"):
        assert add(hub, token, customer, "dev").startswith("PERMISSION_DENIED")
        assert ask(hub, token, "ListSources", customer=customer).startswith("PERMISSION_DENIED")
    assert add(hub, link, "acme", "dev") == {"added": ["dev"]}

    assert ask(hub, f"{plain}~dev", "GetCaller").startswith("UNAUTHENTICATED")
    for token, allowed in (plain, "acme"), (link, "acme"), (f"{link}~dev", "acme~dev"):
        for tenant in "acme", "acme~dev", "acme~other":
            response = ask(hub, token, "DescribeTenant", tenant=tenant)
            assert isinstance(response, dict) == (tenant == allowed), response
    key = ask(hub, f"{link}~dev", "CreateWriteKey", tenant="acme~dev", source="events")["secret"]
    assert ask(hub, key, "GetCaller")["write_key_tenant"] == "acme~dev"

    second = {
        "name": "acme~dev",
        "subscriptions": {"crm#2": {"http": {"url": "https://a.example"}}},
    }
    assert "changes" in ask(
        hub, f"{link}~dev", "PatchTenants", destination="events", tenants=[second]
    )
    for tenant in "acme", "acme~dev":
        send(hub, tenant, "ada")
    uses = ask(hub, f"{link}~dev", "DescribeTenant", tenant="acme~dev")["destinations"]
    assert [(use["tenant"], use["messages"]) for use in uses] == [("acme~dev#2", "1")]

    hub.run("source", "remove", "acme", "dev", "--yes")
    for token in f"{link}~dev", key:
        assert ask(hub, token, "GetCaller").startswith("UNAUTHENTICATED")
    assert len(ask(hub, link, "ListSources", customer="acme")["sources"]) == 1
    assert "was removed" in add(hub, link, "acme", "dev")


def test_a_link_can_do_no_more_with_sources_than_its_maker(hub):
    flags = "--manage", "crm", "--resend", "crm", "--tenant", "*", "-o", "json"
    maker = json.loads(hub.run("token", "create", "narrow", *flags))["secret"]
    request = {"tenant": "narrow", "destinations": ["crm"], "sources": True}
    assert "may not add sources" in ask(hub, maker, "CreatePortalLink", **request)
    url = ask(hub, maker, "CreatePortalLink", **request, sources_max=0)["url"]
    links = (
        parse_qs(urlsplit(url).fragment)["token"][0],
        link_for(hub, "narrow", "--sources", "--read-only"),
    )
    for link in links:
        assert ask(hub, link, "ListSources", customer="narrow")["addable"] == 0
        assert add(hub, link, "narrow", "dev").startswith("PERMISSION_DENIED")


def test_concurrent_calls_of_a_customer_stay_within_its_number_of_sources(hub):
    hub.run("source", "add", "eager", "imported")
    link = link_for(hub, "eager", "--sources", "--sources-max", "2")
    with ThreadPoolExecutor() as pool:
        responses = list(pool.map(lambda name: add(hub, link, "eager", name), "abc"))
    assert sum("that you may add" in str(response) for response in responses) == 1, responses
    assert len(tenants_of(hub, "eager")) == 4


def test_a_new_source_escapes_neither_limits_nor_a_suspension(hub):
    limit, quota = {"messages_per_second": 3}, {"bytes_max": "5000"}
    limited = {"name": "capped", "policy": {"limit": limit, "weight": 0.5}}
    hub.call("PatchTenants", destination="internal", tenants=[limited])
    policy = {"tenants": {"capped": {"retention": quota}}}
    hub.call("CreateDestination", destination={"name": "ruled", "policy": policy})
    hub.call("CreateWriteKey", tenant="capped", source="events", messages_per_second=7)
    link = link_for(hub, "capped", "--sources", "--write-keys")

    for stop, end in (
        (("pause", "internal", "capped"), ("resume", "internal", "capped")),
        (("pause", "crm", "capped", "--for", "10m"), ("resume", "crm", "capped", "--early")),
    ):
        hub.run(*stop)
        assert "paused" in add(hub, link, "capped", "dev")
        hub.run(*end)
    assert add(hub, link, "capped", "dev") == {"added": ["dev"]}
    copied = policy_of(hub, "internal", "capped~dev")
    assert copied["limit"].items() >= limit.items() and copied["weight"] == 0.5
    assert policy_of(hub, "ruled", "capped~dev")["retention"].items() >= quota.items()
    key = ask(hub, f"{link}~dev", "CreateWriteKey", tenant="capped~dev", source="events")["key"]
    assert key["messages_per_second"] == key["operator_limit"] == 7

    hub.run("erase", "capped", "--whole-tenant", "--one-source", "--suppress", "--yes")
    assert "paused" in add(hub, link_for(hub, "capped", "--sources"), "capped", "new")
    assert tenants_of(hub, "capped") == ["capped", "capped~dev"]


def test_usage_limits_pauses_and_erasures_cover_all_sources_only_if_asked(hub):
    def events_of(*arguments):
        found = json.loads(hub.run("usage", *arguments, "--total", "--json"))
        return {one["tenant"]: one["periods"][0]["events"] for one in found}

    def erased(*arguments):
        found = json.loads(hub.run("erase", "shop", *arguments, "--yes", "-o", "json"))
        return {one["tenant"]: one["messages"] for one in found}

    hub.run("source", "add", "shop", "dev")
    for tenant in "shop", "shop~dev", "shop~stranger":
        send(hub, tenant, "ada", "bob", "eve")
    assert events_of("shop") == {"shop": 3} and events_of("shop", "--customer") == {"shop": 6}
    everybody = events_of("--customer")
    assert (everybody["shop"], everybody["shop~stranger"]) == (6, 3) and "shop~dev" not in everybody

    apply = "tenant", "apply", "internal", "shop", "--customer"
    assert "only for a weight" in hub.run(*apply, "--filter", "true", code=2)
    hub.run(*apply, "--with", "retention.bytes_max=9000")
    for tenant in "shop", "shop~dev":
        assert policy_of(hub, "internal", tenant)["retention"]["bytes_max"] == "9000"
    hub.run("pause", "internal", "shop", "--customer")
    gates = hub.call("ListGates", destination="internal")["gates"]
    assert [gate["tenant"] for gate in gates] == ["shop", "shop~dev"]

    assert "--one-source" in hub.run("erase", "shop", "--key=ada", "--yes", code=2)
    assert erased("--key=ada", "--one-source") == {"shop": 1}
    assert "shop~dev" in hub.run("erasure", "shop", "--key=ada")
    assert erased("--key=bob", "--customer") == {"shop": 1, "shop~dev": 1}
    assert erased("--whole-tenant", "--customer") == {"shop": 1, "shop~dev": 2}
    queues = hub.call("ListQueues", destination="internal", tenant="shop~stranger")["queues"]
    assert len(queues) == 3
    assert "removed" in hub.run("source", "list", "shop")
    assert "shop~dev" in hub.run("erasure", "shop", "--whole-tenant", "--customer")
    assert events_of("shop", "--customer") == {"shop": 6}


def test_a_source_that_a_customer_adds_inherits_its_suppressions(hub):
    def suppressed(key):
        found = json.loads(hub.run("erasure", "quiet", f"--key={key}", "-o", "json"))
        return [one["tenant"] for one in found if one["suppressed"]]

    hub.run("erase", "quiet", "--key=ada", "--suppress", "--customer", "--yes")
    hub.run("erase", "quiet", "--key=bob", "--suppress", "--one-source", "--yes")
    assert add(hub, link_for(hub, "quiet", "--sources"), "quiet", "dev") == {"added": ["dev"]}
    send(hub, "quiet~dev", "ada", "bob")
    assert len(hub.call("ListQueues", destination="internal", tenant="quiet~dev")["queues"]) == 1
    assert (suppressed("ada"), suppressed("bob")) == (["quiet", "quiet~dev"], ["quiet"])
    hub.run("unsuppress", "quiet", "--key=ada", "--customer")
    assert suppressed("ada") == []


def test_a_customer_cannot_take_over_a_tenant_that_is_named_like_a_source(hub):
    send(hub, "greedy~other", "ada")
    send(hub, "greedy~idle", "ada")
    hub.run("purge", "internal", "greedy~idle", "--whole-tenant", "--yes")
    shared = {"name": "shared", "http": {"url": "https://a.example"}}
    hub.call("CreateDestination", destination=shared)
    keyed = {"name": "greedy~keyed", "http": {"headers": {"X-Key": "secret"}}}
    hub.call("PatchTenants", destination="shared", tenants=[keyed])
    link = link_for(hub, "greedy", "--sources")
    for name in "other", "idle", "keyed":
        assert str(add(hub, link, "greedy", name)).startswith("ALREADY_EXISTS"), name


def test_a_new_source_gets_the_tracking_plan_unless_it_has_one(hub):
    def plan_of(tenant):
        return hub.call("GetPlan", tenant=tenant)["plan"]["digest"]

    strict = json.dumps({"events": {"Paid": {}}, "unplanned_events": "hold"})
    for tenant, document in ("plan", strict), ("plan~own", "{}"), ("plan~retried", strict):
        hub.call("SetPlan", tenant=tenant, document=document)
    link, own = link_for(hub, "plan", "--sources"), plan_of("plan~own")
    assert add(hub, link, "plan", "own").startswith("ALREADY_EXISTS")
    for name in "dev", "retried":
        assert add(hub, link, "plan", name) == {"added": [name]}
    names = [f"app-{number}" for number in range(10)]
    hub.run("source", "add", "plan", "own", *names)
    assert {plan_of(f"plan~{name}") for name in ("dev", *names)} == {plan_of("plan")}
    assert plan_of("plan~own") == own

    again = {"customer": "plan", "names": ["dev"], "inherit": True}
    assert ask(hub, link, "AddSources", **again).startswith("PERMISSION_DENIED")


def test_a_new_source_escapes_no_field_rule_or_consent_category(hub):
    def rules_of(tenant):
        found = hub.call("GetTenant", destination="crm", tenant=tenant)["tenant"]
        return (
            found["http"]["drop_fields"],
            found["http"]["hash_fields"],
            found["consent_categories"],
        )

    apply = "tenant", "apply", "crm", "private"
    rules = "--drop-field", "context.ip", "--hash-field", "userId", "--consent-category", "C4"
    hub.run(*apply, "--url", "https://a.example", *rules)
    link = link_for(hub, "private", "--sources")
    assert add(hub, link, "private", "dev") == {"added": ["dev"]}
    assert rules_of("private~dev") == (["context.ip"], ["userId"], ["C4"])

    connected = {
        "name": "private~dev",
        "subscriptions": {"crm": {"http": {"url": "https://b.example"}}},
    }
    assert "changes" in ask(
        hub, f"{link}~dev", "PatchTenants", destination="events", tenants=[connected]
    )
    emptied = {"tenants": [{"name": "private~dev"}], "update_mask": ["http.drop_fields"]}
    ask(hub, f"{link}~dev", "PatchTenants", destination="crm", **emptied)
    assert rules_of("private~dev") == (["context.ip"], ["userId"], ["C4"])

    hub.run(*apply, "--customer", "--drop-field", "context")
    assert rules_of("private")[0] == rules_of("private~dev")[0] == ["context"]
