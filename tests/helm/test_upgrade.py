"""Tests what `helm upgrade` does to an installation of the last release's chart."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import helm_python
import pytest
from spillway.broker import datadir
from spillway.broker.config import complete, given, parser
from spillway.broker.shard_count import with_shards

from tests.helm.chart import PATH, Object, Values, find, render
from tests.helm.test_chart import BROAD_CASES, CASES, NEW_CASES, OTHER_CASES
from tests.upgrade.release import LAST, ROOT, write_source

MAY_CHANGE = {
    "minReadySeconds",
    "ordinals",
    "persistentVolumeClaimRetentionPolicy",
    "replicas",
    "revisionHistoryLimit",
    "template",
    "updateStrategy",
}
"""All parts of a StatefulSet's spec that Kubernetes allows an update to change."""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Iterator[helm_python.Chart]:
    """Provides the last release's chart, from this repository's history."""
    directory = tmp_path_factory.mktemp("released")
    write_source(LAST.commit, directory, str(PATH.relative_to(ROOT)))
    with helm_python.Chart.load(directory / PATH.relative_to(ROOT)) as loaded:
        yield loaded


@pytest.fixture(scope="module")
def reusing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[helm_python.Chart]:
    """Provides today's chart with the last release's defaults, as `helm upgrade --reuse-values`
    renders it."""
    copy = tmp_path_factory.mktemp("reusing") / "spillway"
    shutil.copytree(PATH, copy)
    old = subprocess.run(
        ["git", "show", f"{LAST.commit}:{PATH.relative_to(ROOT) / 'values.yaml'}"],
        cwd=ROOT,
        capture_output=True,
        check=True,
    ).stdout
    (copy / "values.yaml").write_bytes(old)
    with helm_python.Chart.load(copy) as loaded:
        yield loaded


def without_chance(objects: list[Object]) -> list[Object]:
    """Returns the objects without the token, which is random in a new installation."""
    return [one for one in objects if one["kind"] != "Secret"]


@pytest.mark.parametrize(
    "case", [*BROAD_CASES, *(pytest.param(case, marks=pytest.mark.long) for case in OTHER_CASES)]
)
def test_values_of_the_last_release_may_be_reused(reusing: helm_python.Chart, case: str) -> None:
    """`helm upgrade --reuse-values` works: values that are newer than the installation get their
    defaults."""
    # An installation keeps its image, whereas `make rename` changes the default.
    values = {**CASES[case], "image": {"repository": "own", **CASES[case].get("image", {})}}
    # It also keeps the last release's default number of shards.
    expected = render({"shards": 16, **values})
    assert without_chance(render(values, of=reusing)) == without_chance(expected)


async def shards_of(objects: list[Object], folder: Path) -> int:
    """Returns the number of shards with which the first node claims a data directory."""
    file = folder / "node.toml"
    file.write_text(find(objects, "ConfigMap", "queue-spillway")["data"]["queue-spillway-0.toml"])
    flags = parser().parse_args(["--config", str(file), "--data-dir", str(folder / "node")])
    named, sources = given(vars(flags), {})
    config = await with_shards(complete(named, sources), "shards" in named)
    datadir.claim(config)
    return config.shards


async def test_new_clusters_get_shards_for_their_cores_and_old_ones_keep_theirs(
    released: helm_python.Chart, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """This holds where the chart cannot look at the cluster, as with Argo CD, and also when the
    nodes get more cores later."""
    # A single founder has no other nodes to ask.
    values = {"replicas": 1, "founders": 1, "processes": 4}
    old, new = tmp_path_factory.mktemp("old"), tmp_path_factory.mktemp("new")
    assert await shards_of(render(values, of=released), old) == 16
    assert await shards_of(render(values), old) == 16
    assert await shards_of(render(values), new) == 64
    assert await shards_of(render({**values, "processes": 8}), new) == 64


@pytest.mark.parametrize("case", sorted(CASES.keys() - NEW_CASES.keys()))
def test_what_kubernetes_never_changes_stays(released: helm_python.Chart, case: str) -> None:
    """An upgrade does not change what Kubernetes never lets change, such as volume templates,
    selectors and names of services. It would be refused."""
    old, new = render(CASES[case], of=released), render(CASES[case])

    def fixed(objects: list[Object]) -> Values:
        return {
            key: value
            for key, value in find(objects, "StatefulSet")["spec"].items()
            if key not in MAY_CHANGE
        }

    assert (
        fixed(old) == fixed(new)
        and {"volumeClaimTemplates", "selector", "serviceName"} <= fixed(new).keys()
    )
    kept = {
        (one["kind"], one["metadata"]["name"]): one["spec"]
        for one in new
        if one["kind"] in ("Deployment", "Service")
    }
    for one in old:
        if one["kind"] == "Deployment":
            assert (
                kept["Deployment", one["metadata"]["name"]]["selector"] == one["spec"]["selector"]
            )
        elif one["kind"] == "Service":
            spec = kept["Service", one["metadata"]["name"]]
            assert (
                spec.get("clusterIP") == one["spec"].get("clusterIP")
                and spec["selector"] == one["spec"]["selector"]
            )
            assert [port["name"] for port in one["spec"]["ports"]] == [
                port["name"] for port in spec["ports"]
            ]
