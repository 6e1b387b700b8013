"""Runs `spillway plan` against a real node and an archive."""

from __future__ import annotations

import asyncio
import json

import pytest
from spillway.archive.events import Event, line_of, time_text
from spillway.archive.objects import Archive
from spillway.system.stores import open_store

from tests.integration.cluster_process import ClusterProcesses

pytestmark = pytest.mark.xdist_group("plan-commands")
THEN_MS = 1_700_000_000_000


def write_archive(folder, *calls):
    """Archives track calls, which are given as (tenant, user, properties)."""
    lines = []
    for sequence, (tenant, user, properties) in enumerate(calls):
        call = {"type": "track", "event": "Paid", "userId": user, "properties": properties}
        event = Event(time_text(THEN_MS), 1, sequence, tenant, user)
        lines.append((tenant, THEN_MS, line_of(event, json.dumps(call).encode())))
    archive = Archive(open_store(str(folder)))
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(archive.claim("archive"))
        runner.run(archive.write(lines))


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    nodes = ClusterProcesses(tmp_path_factory.mktemp("plans"), 1, ["--shards", "2"])
    try:
        nodes.start()
        yield nodes.addresses[0]
    finally:
        nodes.end()


@pytest.fixture
def run(address, command_line):
    def run(*words, code=0):
        found, printed, errors = command_line(*map(str, words), "--address", address)
        assert found == code, errors
        return printed or errors

    return run


def test_a_tenant_without_a_plan_has_no_violations(run):
    assert json.loads(run("violations", "nobody", "-o", "json"))["violations"] == []


def test_a_plan_is_inferred_tried_applied_and_deleted(run, tmp_path):
    archive, file = tmp_path / "archive", tmp_path / "plan.json"
    write_archive(
        archive,
        ("acme", "ada", {"sum": 1}),
        ("acme", "bob", {}),
        ("acme", "erased", {"private": 1}),
        ("other", "", {"foreign": 1}),
    )
    run("erase", "acme", "--key=erased", "--yes")
    plan = json.loads(run("plan", "infer", "acme", "--from", archive))
    properties = plan["events"]["Paid"]["properties"]["properties"]
    assert list(properties["properties"]) == ["sum"]
    file.write_text(json.dumps(plan))
    run("plan", "check", "acme", "--from", archive, "-f", file)

    properties["required"] = ["sum"]
    file.write_text(json.dumps(plan, indent=2), encoding="utf-16")
    assert "events.Paid" in run("plan", "apply", "acme", "-f", file, "--dry-run")
    run("plan", "show", "acme", code=3)
    run("plan", "apply", "acme", "-f", file)
    assert json.loads(run("plan", "show", "acme")) == plan
    assert "acme" in run("plan", "list")
    violation = {"event": "Paid", "field": "properties.sum", "rule": "required", "action": "report"}
    assert json.loads(run("plan", "check", "acme", "--from", archive, "--json", code=1)) == {
        "events": 2,
        "violating_events": 1,
        "violations": [{**violation, "count": 1, "expected_type": "", "actual_type": ""}],
    }
    assert "userId" in run("plan", "check", "other", "--from", archive, code=1)
    run("plan", "check", "acme", "--from", archive, "--since", "1d", code=3)

    run("plan", "delete", "acme", "--yes")
    assert json.loads(run("plan", "list", "-o", "json")) == []


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ('{\n"events": }', "line 2"),
        ('{"events": {"A": {}, "A": {}}}', "twice"),
        ('{"events": {"A": {"maximum": Infinity}}}', "Infinity"),
        ('{"events": {"A": {"minimum": "1.5"}}}', "minimum"),
        ('{"on_violation": "drop"}', "on_violation"),
        ('{"events": {"A": {"type": "text"}}}', "events.A"),
        ('{"events": {"\\ud800": {}}}', "surrogates"),
    ],
)
def test_a_wrong_file_is_named_with_its_fault(run, tmp_path, text, named):
    (file := tmp_path / "plan.json").write_text(text)
    for words in (["apply"], ["check", "--from", tmp_path]):
        error = run("plan", *words, "wrong", "-f", file, code=2)
        assert named in error and file.name in error


def test_a_misspelled_keyword_gets_a_warning(address, command_line, tmp_path):
    write_archive(archive := tmp_path / "archive", ("typo", "ada", {}))
    (file := tmp_path / "plan.json").write_text('{"events": {"Paid": {"requird": ["a"]}}}')
    for words in (["apply", "--dry-run"], ["check", "--from", str(archive)]):
        code, _, errors = command_line(
            "plan", *words, "typo", "-f", str(file), "--address", address
        )
        assert code == 0 and "events.Paid.requird" in errors and '"required"' in errors


def test_an_export_is_tried_and_applied_with_an_action(run, tmp_path):
    write_archive(archive := tmp_path / "archive", ("moved", "ada", {"tier": "Lead"}))
    tier = {"type": ["any"], "pattern": "(?i)gold|silver"}
    schema = {"properties": {"properties": {"properties": {"tier": tier}}}}
    rules = [{"key": "Paid", "type": "TRACK", "version": 1, "jsonSchema": schema}]
    (file := tmp_path / "plan.json").write_text(json.dumps(rules))
    assert "properties.tier" in run("plan", "check", "moved", "--from", archive, "-f", file, code=1)
    run("plan", "apply", "moved", "-f", file, "--on-violation", "hold")
    stored = json.loads(run("plan", "show", "moved"))
    assert (stored["on_violation"], list(stored["events"])) == ("hold", ["Paid"])
    run("plan", "delete", "moved", "--yes")


def test_a_tenant_has_options_for_its_field_rules(run):
    def rules(*options):
        run("tenant", "apply", "ads", "acme", *options)
        http = json.loads(run("tenant", "export", "ads"))["http"]
        return http.get("drop_fields", []), http["hash_fields"]

    run("destination", "apply", "ads", "--url", "https://ads.example/")
    assert rules("--drop-field=a", "--drop-field=b", "--hash-field=c") == (["a", "b"], ["c"])
    assert rules("--drop-field", "") == ([], ["c"])
    assert "combined" in run("tenant", "apply", "ads", "-f", "any.csv", "--hash-field=c", code=2)
    delete = ("tenant", "delete", "ads", "acme", "--yes")
    assert "--delete-field-rules" in run(*delete, code=2)
    run(*delete, "--delete-field-rules")
    assert "acme" not in run("tenant", "export", "ads")


def test_deleting_a_tenant_warns_of_its_backlog_and_can_purge_it(run, address, command_line):
    run("destination", "apply", "shared", "--url", "https://shared.example/")
    for tenant, options, left in (("kept", [], 1), ("purged", ["--purge"], 0)):
        run("tenant", "apply", "shared", tenant, "--url", "https://own.example/")
        run("produce", "shared", "{}", "--tenant", tenant)
        delete = "tenant", "delete", "shared", tenant, "--yes", *options
        assert "--remove http" in run(*delete, code=2)
        code, _, errors = command_line(*delete, "--remove", "http", "--address", address)
        assert code == 0 and errors.count("shared URL") == left
        counted = run("purge", "shared", tenant, "--dry-run", "-o", "json")
        assert json.loads(counted)["messages"] == left
