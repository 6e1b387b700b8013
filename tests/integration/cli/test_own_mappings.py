"""Gives tenants their own mappings with options and files. tests/bridge/test_guide.py previews
some."""

from __future__ import annotations

import json

import pytest
from spillway.client import Endpoint, Subscription, Tenant, sync

from tests.integration.cluster_process import ClusterProcesses

pytestmark = pytest.mark.xdist_group("cli-own-mappings")
FIELDS = {"name": "Größe", "time": {"@path": "$.timestamp"}, "properties": {"cleared": None}}
MAPPINGS = [{"action": "trackEvent", "trigger": 'type = "page"', "fields": FIELDS}]
COMPACT = json.dumps(MAPPINGS, ensure_ascii=False, separators=(",", ":"))


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    nodes = ClusterProcesses(tmp_path_factory.mktemp("node"), 1, ["--shards", "2"])
    try:
        nodes.start()
        yield nodes.addresses[0]
    finally:
        nodes.end()


@pytest.fixture
def run(command_line, address):
    def running(*words, code=0, stdin=""):
        found, printed, errors = command_line(*map(str, words), "--address", address, stdin=stdin)
        assert found == code, errors
        return errors if code else printed

    running("catalog", "apply", "braze")
    return running


@pytest.fixture
def admin(address):
    with sync.Client(address) as client:
        yield client.admin


def test_mappings_are_set_shown_handed_over_and_removed(run, admin, tmp_path):
    def stored():
        return admin.get_tenant("braze", "acme").http

    file = tmp_path / "mappings.json"
    file.write_text(json.dumps(MAPPINGS, indent=4000, ensure_ascii=False), encoding="utf-16")
    run("subscribe", "events", "acme", "braze", "--value", "api_key=k", "--mappings", file)
    assert stored().mappings == COMPACT
    for words in (("show", "braze", "acme"), ("show", "events", "acme"), ("list", "braze")):
        said = run("tenant", *words)
        assert "own mapping" in said and "trackEvent" not in said

    # The defaults skip a page call. With --key, this shows the request to the bridge.
    assert "POST" in run("map", "braze", "acme", "--key", "ada", "--event", '{"type": "page"}')

    run("tenant", "apply", "braze", "acme", "--with", "http.set_by_customer=mappings")
    printed = run("tenant", "show", "braze", "acme", "--mappings")
    run("tenant", "apply", "braze", "acme", "--mappings", "-", stdin=printed)
    assert (stored().mappings, stored().set_by_customer) == (COMPACT, ("mappings",))

    run("subscribe", "events", "acme", "braze", "--mappings", "")
    assert not stored().mappings and stored().values
    defaults = run("tenant", "show", "braze", "acme", "--mappings")
    run("tenant", "apply", "braze", "acme", "--mappings", "-", stdin=defaults)
    assert json.loads(stored().mappings) == json.loads(defaults) != []
    run("tenant", "apply", "braze", "acme", "--mappings", "")
    assert not stored().mappings


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("", "empty"),
        ("[\n{,}]", "line 2"),
        ("{}", "list"),
        ("[NaN]", "finite"),
        ("[{}]", "action"),
        ('[{"fields": {}, "fields": {}}]', "twice"),
    ],
)
def test_a_wrong_file_is_refused(run, text, hint):
    assert hint in run("tenant", "apply", "braze", "wrong", "--mappings", "-", stdin=text, code=2)


def test_a_missing_field_is_refused_and_a_likely_typo_gets_a_warning(run, command_line, address):
    words = "tenant", "apply", "braze", "typist", "--mappings", "-"
    timeless = json.dumps([MAPPINGS[0] | {"fields": {"name": "Viewed"}}])
    assert "fields.time" in run(*words, stdin=timeless, code=2)
    typo = COMPACT.replace("Größe", "$.name")
    code, *said = command_line(*words, "--address", address, stdin=typo)
    assert code == 0 and "use @path" in "".join(said)


def test_tenant_files_take_a_list_and_an_export_changes_nothing(run, admin):
    spaced = json.dumps(MAPPINGS, indent=1)
    lines = [
        {"name": "listed", "http": {"mappings": MAPPINGS}},
        {"name": "text", "disabled": True, "http": {"mappings": spaced, "not_imported": ["A."]}},
    ]
    run("tenant", "apply", "braze", "-f", "-", stdin="\n".join(map(json.dumps, lines)))
    toml = """
        [[tenant]]
        name = "toml"
        target = "braze"
        [[tenant.http.mappings]]
        action = "trackEvent"
        trigger = 'type = "page"'
        fields.name."@path" = "$.name"
        fields.time."@path" = "$.timestamp"
    """
    run("tenant", "apply", "events", "-f", "-", stdin=toml)
    stored = {one.name: one.http.mappings for one in admin.list_tenants("braze") if one.http}
    assert (stored["listed"], stored["text"]) == (COMPACT, spaced)
    assert json.loads(stored["toml"])[0]["fields"]["name"] == {"@path": "$.name"}

    exported = run("tenant", "export", "braze")
    for mode in ("--merge", "--replace"):
        done = run("tenant", "apply", "braze", "-f", "-", mode, "-o", "json", stdin=exported)
        assert {one["result"] for one in json.loads(done)} == {"unchanged"}


def test_what_an_import_has_left_out_is_shown_and_must_be_confirmed(run, admin):
    imported = Subscription(disabled=True, http=Endpoint(not_imported=("No minors.",)))
    admin.patch_tenants("events", [Tenant("moved", subscriptions={"braze": imported})])
    assert all("minors" in run("tenant", "show", place, "moved") for place in ("braze", "events"))
    assert "not confirmed" in run("tenant", "list", "braze")

    subscribe = "subscribe", "events", "moved", "braze", "--value", "api_key=k"
    assert "--remove http.not_imported" in run(*subscribe, code=2)
    run(*subscribe, "--remove", "http.not_imported")
    tenant = admin.get_tenant("braze", "moved")
    assert not (tenant.disabled or tenant.http.not_imported)
