"""Tests how the command line refuses a file that is no plan."""

import pytest
from spillway.cli.commands.plans.plan_file import read_plan
from spillway.client.errors import InvalidArgument


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ('{"data": {"rules": []}}\n{"data": {"rules": []}}', "into one JSON list"),
        ("Event Name,Property Name\nSold,sku\n", "instead of CSV or YAML"),
        ('{"on_violation":\n\u201chold\u201d}', "line 2 has a typographic quote"),
    ],
)
def test_an_export_that_is_not_json_is_refused_with_its_remedy(tmp_path, text, remedy):
    path = tmp_path / "rules.json"
    path.write_text(text)
    with pytest.raises(InvalidArgument, match=remedy):
        read_plan(path)
