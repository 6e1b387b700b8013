"""Defines `spillway cluster`, which shows the nodes of a cluster and takes them out of service.

`status` shows nodes and shards. `drain` and `remove` move a node's replicas to other nodes, and can
poll until that is done. `demote` moves only the leadership of shards, and `stoppable` says whether
every shard keeps its majority without a node. No command adds a node, because nodes join by
themselves with `spillway serve --join`. `resume` ends the pause that follows a restore.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer
from spillway.cli.frame.running import command, confirm_or_exit, connect
from spillway.cli.options.shared import (
    CONNECTION_OPTIONS,
    Connection,
    Format,
    Output,
    Stream,
    StreamFormat,
    Yes,
    seconds,
)
from spillway.cli.output.formatting import when
from spillway.cli.output.printing import print_done
from spillway.client.programs.exit_codes import EXIT_UNAVAILABLE
from spillway.contract.text import plural

if TYPE_CHECKING:
    from spillway.client import Client

app = typer.Typer(
    name="cluster",
    no_args_is_help=True,
    help=(
        "Shows the cluster, drains, demotes or removes nodes, and resumes it after a restore. To "
        "add a node, start it with `spillway serve --join HOST:PORT`."
    ),
)
NodeId = Annotated[str, typer.Argument(help="The node's id.", metavar="NODE")]
Wait = Annotated[
    float,
    typer.Option(
        "--wait",
        parser=seconds,
        metavar="DURATION",
        help=("Wait at most this long; 0 returns at once."),
    ),
]
POLL_SECONDS = 0.5


@command(
    app,
    "status",
    examples=(
        "spillway cluster status",
        "spillway cluster status --until-healthy --timeout 60s -o json",
        "spillway cluster status --watch --interval 5s",
    ),
)
async def status(
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Keep refreshing until interrupted.")
    ] = False,
    until_healthy: Annotated[
        bool, typer.Option("--until-healthy", help="Wait until the cluster reports no problems.")
    ] = False,
    timeout: Annotated[
        float,
        typer.Option(
            parser=seconds, metavar="DURATION", help="Maximum time to wait with --until-healthy."
        ),
    ] = 600.0,
    interval: Annotated[
        float, typer.Option(parser=seconds, metavar="DURATION", help="Refresh interval.")
    ] = 2.0,
    output: StreamFormat = Stream.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> int:
    """Shows nodes and shards, and any problems with their fixes.

    With --watch, -o jsonl prints one line per refresh. Exits with code 4 if there is a problem."""
    if watch and until_healthy:
        raise typer.BadParameter(
            "give either --watch or --until-healthy", param_hint="--until-healthy"
        )

    from spillway.cli.commands import cluster_status

    if watch:
        async with connect(connection) as client:
            return await cluster_status.watch(client, interval, output)
    return await cluster_status.show(connection, until_healthy, timeout, interval, output)


@command(app, "drain", examples=("spillway cluster drain n2 --wait 10m",))
async def drain(
    node: NodeId,
    wait: Wait = 600.0,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> int:
    """Moves all replicas of a node to other nodes. The node remains a member of the cluster. Use
    `cluster undrain` to return it to service, or `cluster remove` to remove it."""
    return await _leave("drain", node, wait, output, connection)


@command(app, "undrain", examples=("spillway cluster undrain n2",))
async def undrain(
    node: NodeId, output: Format = Output.TABLE, connection: Connection = CONNECTION_OPTIONS
) -> None:
    """Gives a drained node its share of replicas again."""
    async with connect(connection) as client:
        await client.cluster.undrain(node)
    print_done(f"node {node} will be assigned replicas again", output, node=node, state="active")


@command(app, "demote", examples=("spillway cluster demote n2",))
async def demote(
    node: NodeId, output: Format = Output.TABLE, connection: Connection = CONNECTION_OPTIONS
) -> None:
    """Moves shard leadership away from a node. The node keeps its replicas, and fails its readiness
    check until you run `cluster promote`."""
    async with connect(connection) as client:
        await client.cluster.demote(node)
    print_done(
        f"node {node} is demoted; other nodes will take over as leaders",
        output,
        node=node,
        demoted=True,
    )


@command(app, "resume", examples=("spillway cluster resume --yes",))
async def resume(
    archive: Annotated[
        str | None,
        typer.Option(
            metavar="STORE",
            help="First repeat the erasures that this archive lists for the time since the backup.",
        ),
    ] = None,
    yes: Yes = False,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> None:
    """Starts the deliveries of a restored cluster or hub.

    A restore pauses all destinations, and suspends stored tokens and write keys, because the backup
    lacks later erasures and revocations. Repeat those first. A destination that was paused in the
    backup stays so."""
    from spillway.cli.commands import restored
    from spillway.cli.commands.archive import opened_archive

    async with connect(connection) as client:
        admin, repeated = client.admin, restored.Repeated()
        paused = [one.name async for one in admin.list_destination_stats() if one.stats.paused]
        if not (pauses := await restored.restore_pauses(admin, paused)):
            print_done("no restore keeps a destination paused", output, resumed=[])
            return
        since = min(pause.backup_time for pause in pauses.values())
        erasures = "the erasures" if archive is None else "any erasures that the archive lacks"
        confirm_or_exit(
            f"have you repeated the revocations and {erasures}, from {when(since)} on?", yes
        )
        if archive is not None:
            async with opened_archive(archive, "--archive") as opened:
                repeated = await restored.repeat_erasures(admin, opened, since)
        await restored.end_pauses(admin, pauses)

    resumed = [name for name, pause in pauses.items() if pause.earlier is None]
    lines = [f"resumed {plural(len(resumed), 'destination')}"]
    if archive is not None:
        erased = f"erased {plural(repeated.users, 'user')} and {plural(repeated.tenants, 'tenant')}"
        lines.insert(0, f"{erased} again; {plural(repeated.users_not_found, 'user')} not found")
    if others := len(pauses) - len(resumed):
        lines.append(f"still paused, as in the backup: {plural(others, 'destination')}")
    print_done("\n".join(lines), output, resumed=resumed, **repeated._asdict())


@command(app, "promote", examples=("spillway cluster promote n2",))
async def promote(
    node: NodeId, output: Format = Output.TABLE, connection: Connection = CONNECTION_OPTIONS
) -> None:
    """Lets a demoted node lead shards again. If the cluster had demoted the node as unhealthy, it
    will not do so again for ten minutes."""
    async with connect(connection) as client:
        await client.cluster.promote(node)
    print_done(f"node {node} may lead again", output, node=node, demoted=False)


@command(app, "remove", examples=("spillway cluster remove n2 --yes",))
async def remove(
    node: NodeId,
    wait: Wait = 600.0,
    yes: Yes = False,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> int:
    """Drains a node, then removes it from the cluster. Also works for a node that has failed
    permanently. This cannot be undone."""
    confirm_or_exit(f"Remove node {node} from the cluster permanently?", yes)
    return await _leave("remove", node, wait, output, connection)


async def _leave(what: str, node: str, wait: float, output: Output, connection: Connection) -> int:
    """Drains or removes a node, and says how far that is after `wait`."""
    async with connect(connection) as client:
        await (client.cluster.drain(node) if what == "drain" else client.cluster.remove(node))
        left = await _wait(client, node, wait)

    if left:
        print_done(
            f"node {node} still has {plural(left, 'replica')}; the drain continues in the "
            "background",
            output,
            node=node,
            replicas_left=left,
        )
        return EXIT_UNAVAILABLE if wait else 0
    print_done(
        f"node {node} has no replicas left"
        if what == "drain"
        else f"node {node} has left the cluster; you can stop it now",
        output,
        node=node,
        replicas_left=0,
    )
    return 0


async def _wait(client: Client, node: str, wait: float) -> int:
    """Waits until a node has no replicas or has left the cluster. Returns how many replicas it
    still has when the time is up."""
    import asyncio

    from spillway.client import NodeState

    until = time.monotonic() + wait
    while True:
        found = await client.cluster.status()
        own = next((n for n in found.nodes if n.id == node), None)
        # A group without voters did not answer: its replicas may be on this node.
        if own is None or (
            own.state is NodeState.DRAINING
            and not own.replicas
            and all(group.voters for group in found.groups)
        ):
            return 0
        if time.monotonic() > until:
            return max(1, own.replicas)
        await asyncio.sleep(POLL_SECONDS)


@command(app, "stoppable", examples=("spillway cluster stoppable n2 --wait 10m",))
async def stoppable(
    node: Annotated[
        str, typer.Argument(help="The node's id.", metavar="NODE", envvar="SPILLWAY_NODE_ID")
    ],
    wait: Annotated[
        float,
        typer.Option(
            "--wait",
            parser=seconds,
            metavar="DURATION",
            help=("Wait up to this long for the node to become safe to stop."),
        ),
    ] = 0.0,
    settle: Annotated[
        float,
        typer.Option(
            "--settle",
            parser=seconds,
            metavar="DURATION",
            help=(
                "Wait at least this long before returning, so that load balancers have time to "
                "remove the node."
            ),
        ),
    ] = 0.0,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> int:
    """Checks whether a node can be stopped safely. Exits with code 4 if a shard would lose its
    majority without the node."""
    import asyncio

    from spillway.client.admin.cluster import groups_at_risk_without
    from spillway.client.errors import Unavailable

    begun = time.monotonic()
    until = begun + max(wait, settle)
    why = ""
    thin: tuple[int, ...] = ()
    async with connect(connection) as client:
        while True:
            try:
                thin = groups_at_risk_without(
                    await client.cluster.status(
                        timeout=max(POLL_SECONDS, min(5.0, until - time.monotonic()))
                    ),
                    node,
                )
                why = (
                    "these groups would lose their majority: "
                    + ", ".join(f"shard {n}" if n else "the meta group" for n in thin)
                    if thin
                    else ""
                )
            except Unavailable as error:
                why = str(error)
            if (left := (until if why else begun + settle) - time.monotonic()) <= 0:
                break
            await asyncio.sleep(min(POLL_SECONDS, left))

    print_done(
        f"node {node} should not be stopped now: {why}" if why else f"node {node} can be stopped",
        output,
        node=node,
        stoppable=not why,
        thin=list(thin),
    )
    return EXIT_UNAVAILABLE if why else 0
