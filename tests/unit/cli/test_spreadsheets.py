"""Tests the CSV that commands print."""

import csv

from spillway.cli.output.spreadsheets import print_csv


def test_no_name_becomes_a_formula_or_a_second_cell(capsys):
    risky = ["=1+1", "+1", "-1", "@A1", " =1", "\uff1d1", "'=1+1"]
    harmless = ["", "é", 'a",=1', "a;=1"]
    print_csv(("tenant", "events"), [(name, 7) for name in risky + harmless])
    _, *rows = csv.reader(capsys.readouterr().out.splitlines())
    assert rows == [[f"'{name}", "7"] for name in risky] + [[name, "7"] for name in harmless]
