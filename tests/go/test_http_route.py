"""Checks the chart's HTTPRoute against the schema of Gateway API, which comes as a Go module."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from tests.go.toolchain import go
from tests.helm.chart import find, render
from tests.helm.test_chart import CASES

GATEWAY_API = "sigs.k8s.io/gateway-api@v1.4.0"
CRD = "config/crd/standard/gateway.networking.k8s.io_httproutes.yaml"


def closed(schema: Any) -> Any:
    """Returns a schema that also refuses unknown fields, as the API server does."""
    if not isinstance(schema, dict):
        return schema
    return {key: closed(value) for key, value in schema.items()} | (
        {"additionalProperties": False} if "properties" in schema else {}
    )


def test_the_route_fits_the_standard_channel(tmp_path: Path) -> None:
    """The route is valid with all values and with the fewest. The check finds a misspelt field."""
    said = go("mod", "download", "-json", GATEWAY_API, cwd=tmp_path)
    crd = yaml.load(
        Path(json.loads(said[said.index("{") :])["Dir"], CRD).read_text(), yaml.CSafeLoader
    )["spec"]
    schemas = {
        f"{crd['group']}/{one['name']}": one["schema"]["openAPIV3Schema"]
        for one in crd["versions"]
        if one["storage"]
    }
    full = CASES["web behind a gateway"]
    least = {
        **full,
        "web": {
            **full["web"],
            "httpRoute": {"enabled": True, "parentRefs": [{"name": "public"}], "paths": ["/"]},
        },
    }

    for values in (full, least):
        route = find(render(values), crd["names"]["kind"])
        validator = jsonschema.Draft4Validator(closed(schemas[route["apiVersion"]]))
        validator.validate(route)
    route["spec"]["rules"][0]["timeout"] = {}
    with pytest.raises(jsonschema.ValidationError, match="'timeout' was unexpected"):
        validator.validate(route)
