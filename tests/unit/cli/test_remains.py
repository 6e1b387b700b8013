"""Tests what the command line says about stores that have not applied an erasure."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import typer
from spillway.cli.options.shared import Output
from spillway.cli.output.remains import fail_if_unapplied, show_remains
from spillway.client import ArchiveRemains, RemainsReason, WarehouseRemains

LEFT = WarehouseRemains(
    "lake", "acme#2", RemainsReason.LEFT, False, "s3://own", "it is left\nto them", "delete it"
)


def erasures(*warehouses):
    return [SimpleNamespace(warehouses=(one,), archives=()) for one in warehouses]


@pytest.mark.parametrize("output", [Output.TABLE, Output.JSON])
def test_each_warehouse_is_named_once_and_never_inside_json(capsys, output):
    without_texts = replace(LEFT, location="", explanation="", remedy="")
    show_remains(erasures(LEFT, LEFT, without_texts), "may remain", output)
    out, err = capsys.readouterr()
    said, other = (err, out) if output is Output.JSON else (out, err)
    where, remedy = said.splitlines()
    assert where.startswith("rows may remain in")
    for place in ("'lake'", "'acme#2'", "s3://own"):
        assert place in where
    assert "spillway forget-tables" in remedy and not other


def test_an_archive_is_named_once_with_its_remedy(capsys):
    archive = ArchiveRemains("archive", True, "s3://events", "it waits", "run an archiver")
    found = [SimpleNamespace(archives=(archive,), warehouses=())] * 2
    show_remains(found, "may remain", Output.TABLE)
    where, remedy = capsys.readouterr().out.splitlines()
    assert "archive 'archive' (s3://events)" in where and "run an archiver" in remedy


def test_waiting_fails_unless_only_an_erased_tenants_own_tables_remain():
    fail_if_unapplied(erasures(LEFT))
    with pytest.raises(typer.Exit):
        fail_if_unapplied(erasures(LEFT, replace(LEFT, reason=RemainsReason.DISCONNECTED)))
