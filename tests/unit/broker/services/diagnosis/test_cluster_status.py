"""Tests what operators are told about the cluster."""

from __future__ import annotations

import pytest
from spillway.broker.services.diagnosis.cluster_status import cluster_status, resource_problems
from spillway.v1 import cluster_service_pb2 as pb

from tests.golden import golden


def nodes(*ids: str, **fields: object) -> list[pb.Node]:
    return [pb.Node(id=n, address=f"{n}:1", state=pb.NODE_STATE_ACTIVE, **fields) for n in ids]  # type: ignore[arg-type]


def answer(**roles: str) -> pb.GetNodeStatusResponse:
    """Returns a node's answer. `g1="leader abc 9"` gives role, voters and applied index of group
    1."""
    out = pb.GetNodeStatusResponse(version="1", feature_max=8, feature_level=8)
    for group, said in roles.items():
        role, voters, index, *learners = said.split()
        out.groups.add(
            group=int(group[1:]),
            role=role,
            voters=list(voters),
            learners=list("".join(learners)),
            term=3,
            commit_index=int(index),
            applied_index=int(index),
        )
    return out


def told(found: pb.GetClusterStatusResponse) -> list[str]:
    """Returns all problems with their remedies."""
    assert all(p.what and p.remedy for p in found.problems)
    return [golden(f"{p.what}: {p.remedy}") for p in found.problems]


HEALTHY = {
    "a": answer(g0="leader abc 5", g1="leader abc 9"),
    "b": answer(g0="follower abc 5", g1="follower abc 7"),
    "c": answer(g0="follower abc 5", g1="follower abc 9"),
}


def test_a_sound_cluster_has_no_problems() -> None:
    """When all nodes answer and every shard is where it belongs, no problem is reported."""
    found = cluster_status("c", nodes("a", "b", "c"), {1: ["a", "b", "c"]}, HEALTHY)
    assert told(found) == [] and not any(g.moving for g in found.groups)
    assert [(n.node.id, n.reachable, n.replicas, n.leads) for n in found.nodes] == [
        ("a", True, 1, 1),
        ("b", True, 1, 0),
        ("c", True, 1, 0),
    ]
    assert [(r.node, r.lag) for r in found.groups[1].replicas] == [("a", 0), ("b", 2), ("c", 0)]


def test_a_node_that_is_silent_and_the_groups_that_may_stop() -> None:
    """For a node that does not answer, the status says how to start or remove it, and which groups
    would stop if one more node failed."""
    found = cluster_status("c", nodes("a", "b", "c"), {1: ["a", "b", "c"]}, levels(8, a=8, b=8))
    said = told(found)
    assert len(said) == 2 and "spillway cluster remove c" in said[0]
    assert "one more of a, b" in said[1]


def test_groups_in_one_state_are_told_of_together() -> None:
    """Groups with the same problem share one sentence, however many shards there are."""
    found = cluster_status(
        "c",
        nodes("a", "b", "c"),
        {n: ["a", "b", "c"] for n in range(1, 26)},
        {
            "a": answer(g0="leader abc 5", **{f"g{n}": "leader abc 9" for n in range(1, 26)}),
            "b": answer(g0="follower abc 5", **{f"g{n}": "follower abc 9" for n in range(1, 26)}),
        },
    )
    groups = f"the meta group and shards {', '.join(map(str, range(1, 21)))} and 5 more"
    assert any(one.startswith(f"{groups} stop") for one in told(found))
    assert len(found.problems) == 2


def test_no_leader() -> None:
    """For a group without a leader, the status names the nodes to start."""
    found = cluster_status("c", nodes("a", "b", "c"), {1: ["a", "b", "c"]}, {"b": HEALTHY["b"]})
    assert any("no leader" in one and one.endswith("start a, c") for one in told(found))
    assert found.groups[1].leader == ""


def test_what_moves() -> None:
    """A shard counts as moving while its members are not the wanted ones, or still learn."""
    leads = {"a": answer(g0="leader abcd 5", g1="leader abc 9 d")}
    found = cluster_status("c", nodes("a", "b", "c", "d"), {1: ["a", "b", "d"]}, leads)
    assert found.groups[1].moving and list(found.groups[1].learners) == ["d"]
    assert [n.replicas for n in found.nodes] == [1, 1, 1, 1], "a learner is a replica, too"


def test_of_two_leaders_the_later_term_counts() -> None:
    """If two nodes claim to lead a group, the one with the later term counts. The other one was
    deposed, and may not know it yet."""
    old, new = answer(g1="leader abc 9"), answer(g1="leader abc 9")
    new.groups[0].term = 4
    found = cluster_status("c", nodes("a", "b", "c"), {1: ["a", "b", "c"]}, {"a": old, "b": new})
    assert (found.groups[1].leader, found.groups[1].term) == ("b", 4)


def levels(level: int, **highest: int) -> dict[str, pb.GetNodeStatusResponse]:
    """Returns a healthy cluster whose nodes know feature levels up to these."""
    found = {}
    for node_id, known in highest.items():
        said = found[node_id] = pb.GetNodeStatusResponse()
        said.CopyFrom(HEALTHY[node_id])
        said.feature_max, said.feature_level = known, level
    return found


def test_who_holds_the_feature_level_back() -> None:
    """In the middle of an upgrade, the status names the nodes that hold back the feature level, and
    the version to run there."""
    found = cluster_status(
        "c", nodes("a", "b", "c"), {1: ["a", "b", "c"]}, levels(8, a=9, b=8, c=8)
    )
    assert found.feature_level == 8 and [n.feature_max for n in found.nodes] == [9, 8, 8]
    (said,) = told(found)
    assert (
        "level 8" in said and "b (version 1), c (version 1)" in said and "run version 0.9.0" in said
    )
    assert (
        told(
            cluster_status(
                "c", nodes("a", "b", "c"), {1: ["a", "b", "c"]}, levels(8, a=9, b=9, c=9)
            )
        )
        == []
    )
    found = cluster_status(
        "c", nodes("a", "b", "c"), {1: ["a", "b", "c"]}, levels(9, a=11, b=9, c=10)
    )
    (said,) = told(found)
    assert "level 9" in said and ": b (version 1): " in said and "a newer version" in said


def test_a_node_below_the_feature_level() -> None:
    """A node that knows too few feature levels is reported, because all others refuse it, even
    though it answers."""
    found = cluster_status(
        "c", nodes("a", "b", "c"), {1: ["a", "b", "c"]}, levels(9, a=9, b=9, c=8)
    )
    (said,) = told(found)
    assert said.startswith("node c ") and "run version 0.9.0" in said


def test_zones_for_all_or_for_none() -> None:
    """The status reports a mistake if some nodes have a zone and others have none."""
    found = cluster_status(
        "c", [*nodes("a", "b", zone="z"), *nodes("c")], {1: ["a", "b", "c"]}, HEALTHY
    )
    (said,) = told(found)
    assert said.endswith("start c with --zone")


# An older node does not say how many it takes.
@pytest.mark.parametrize(
    ("fields", "says", "urgent"),
    [
        ({}, "", False),
        ({"disk_free_bytes": 600 << 20}, "", False),
        ({"disk_free_bytes": 500 << 20}, "nearly full: 500", False),
        ({"disk_free_bytes": 255 << 20}, "is full: 255 MiB", True),
        ({"streams": 90}, "", False),
        ({"streams": 91}, "has 91 open streams", False),
        ({"streams": 100}, "limit of 100 open streams", True),
        ({"streams": 100, "streams_max": 0, "disk_free_bytes_min": 0}, "", False),
    ],
)
def test_what_runs_out_is_told_before_it_has(
    fields: dict[str, int], says: str, urgent: bool
) -> None:
    """The status warns before disk space or streams run out. Once messages or clients are refused,
    the problem is urgent."""
    node = pb.GetNodeStatusResponse(
        **{"disk_free_bytes": 1 << 40, "disk_free_bytes_min": 256 << 20, "streams_max": 100}
        | fields
    )
    found = resource_problems({"a": node})
    assert [(says in golden(one.what), one.urgent) for one in found] == [(True, urgent)] * bool(
        says
    )
