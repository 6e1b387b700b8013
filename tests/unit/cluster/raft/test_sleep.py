"""Tests R19, sleep only under a claim, and the pulses that stand in for heartbeats."""

from __future__ import annotations

from spillway.cluster.machine import Role
from spillway.cluster.raft.pulse import Pulse
from spillway.peer.v1.raft_pb2 import RaftFrame

from tests.simulation.raft.world import Options, World


def asleep(groups: int = 1):
    """Returns three nodes whose groups sleep, then the leader of the first group and its
    followers."""
    world = World(1, Options(nodes=3, groups=groups))
    for node in world.nodes.values():
        node.start()
    world.run_until(world.now + 20)
    assert all(group.asleep for node in world.nodes.values() for group in node.host.groups.values())
    return world, *sorted(
        world.nodes.values(), key=lambda node: node.machines[0].role is not Role.LEADER
    )


def test_sleeping_groups_send_nothing() -> None:
    """However many groups there are, a node sends each peer one pulse in four seconds."""
    world, leader, *_ = asleep(groups=20)
    host = leader.host
    frames, pulses = host.frames_sent.messages, host.pulses_sent.messages
    world.run_until(world.now + 40)
    assert (host.frames_sent.messages - frames, host.pulses_sent.messages - pulses, host.idle) == (
        0,
        2 * 10,
        True,
    )


def test_a_proposal_wakes_only_its_group() -> None:
    """It is committed at once, and without an election."""
    world, leader, *_ = asleep(groups=2)
    term, command = leader.host.groups[0].engine.term, world.propose(leader, 0)
    assert world.run_until(
        world.now + 0.3,
        lambda: all(command in node.machines[0].contents.values() for node in world.nodes.values()),
    )
    assert leader.host.groups[0].engine.term == term and leader.host.groups[1].asleep


def test_a_sleeping_leader_that_dies_is_replaced() -> None:
    """Its followers wake when its connections end."""
    world, leader, *others = asleep()
    leader.stop()
    assert world.run_until(
        world.now + 2, lambda: any(node.machines[0].role is Role.LEADER for node in others)
    )


def test_a_sleeping_leader_that_is_cut_off_steps_down() -> None:
    """It does not go on sleeping without a majority."""
    world, leader, *others = asleep()
    for node in others:
        world.network.block(leader.name, node.name)
    assert world.run_until(world.now + 2, lambda: leader.machines[0].role is not Role.LEADER)


def test_one_follower_that_is_cut_off_deposes_nobody() -> None:
    """The other one promises no vote, although it hears no heartbeats."""
    world, leader, cut, _ = asleep()
    before = leader.host.leader_of(0)
    world.network.block(leader.name, cut.name)
    world.run_until(world.now + 20)
    assert leader.host.leader_of(0) == before


def test_a_follower_wakes_when_the_claim_ends() -> None:
    """A leader may step down while its connections last."""
    world, leader, follower, _ = asleep()
    follower.host.handlers().frame(
        leader.name,
        follower.host._epochs[leader.name],
        RaftFrame(claims_complete=True).SerializeToString(),
    )
    follower.host.turn(world.now)
    assert not follower.host.groups[0].asleep


def test_pulses_do_not_grow_with_the_cluster() -> None:
    """All far peers together get about one a second. A peer that is talked to hears at once that
    the next comes within a second."""
    pulse = Pulse()
    for number in range(50):
        pulse.connected(f"n{number}", 0.0)
    sent = [peer for second in range(100) for peer, _ in pulse.take(float(second), {"n0"}, False)]
    assert (sent.count("n0"), sent.count("n1"), len(sent)) == (25, 2, 25 + 49 * 2)

    pulse.used("n7", 99.5)
    assert pulse.next_at == 99.5 and pulse.take(99.5, {"n0"}, False) == [("n7", 1)]
