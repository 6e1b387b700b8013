"""Runs a node from its start to its stop, in one process or in several.

A node with several processes first runs only one, without serving clients, until it is part of a
cluster. Only then are its stores divided. So founding, joining and finding out that a disk was lost
happen in one place, whatever the number of processes is.

Companions are the dispatcher and the console that `spillway dev` runs beside a node. Kubernetes'
probes are served from the start to the stop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from functools import partial
from typing import Any

import msgspec
from spillway.broker import data_layout, datadir, systemd
from spillway.broker.app import App
from spillway.broker.banner import greet
from spillway.broker.companions import Companions
from spillway.broker.config import NodeConfig, check_ports
from spillway.broker.errors import ConfigError, DataDirError
from spillway.broker.exit_codes import EXIT_CONFIG, EXIT_DATA, EXIT_REMOVED
from spillway.broker.ports import check_free
from spillway.broker.probes import LIVENESS, NodeProbes, Probes, serving_probes
from spillway.broker.shard_count import with_shards
from spillway.broker.supervisor import STOPS, Job, Supervisor
from spillway.cluster.errors import StorageFailed, StoreRefused
from spillway.cluster.raft.host import end_process
from spillway.contract.processes import ONLY, Process, address_of, process_id
from spillway.primitives.cancelling import cancel_all
from spillway.primitives.waiting import wait_until
from spillway.system.grpc_wakeups import drain_grpc_wakeups
from spillway.system.loops import event_loop

log = logging.getLogger(__name__)

POLL_SECONDS = 0.05
# A process that takes longer to stop ends as if it were killed, which loses nothing. The Helm chart
# leaves it this long.
STOP_SECONDS_MAX = 20.0


def run_alone(config: NodeConfig, shards_named: bool, companions: Companions | None = None) -> int:
    """Runs a node in this process until SIGTERM or SIGINT. Returns the exit code. `shards_named`
    says that the operator has set the number of shards."""

    async def main() -> int:
        probes = Probes()
        # This comes before the stores are opened: a node that still reads a long log then responds
        # that it has not started.
        with (
            serving_probes(probes, config.probe_listen) if config.probe_listen else nullcontext(),
            data_layout.locked(config),
        ):
            resolved = await with_shards(config, shards_named)
            probes.reset(started=data_layout.processes_in(resolved) > 1)  # see NodeProbes.prepares
            # If the node ran several processes before, this gathers their shards. `App` opens only
            # one pair of stores, and would miss the others.
            data_layout.divide(resolved, 1)
            await _serve(resolved, ONLY, probes, lambda: True, companions)
        return 0

    return _exit_code(main)


def run_supervised(
    config: NodeConfig,
    shards_named: bool,
    wanted: int,
    begin: Callable[[int | None], None],
    companions: Companions | None = None,
) -> int:
    """Runs a node in up to `wanted` processes until SIGTERM or SIGINT. Returns the exit code. Each
    new process first calls `begin`, with its number, or with None if it only prepares the stores or
    serves probes."""
    probes, supervisor = NodeProbes(wanted), Supervisor()

    def main(number: int | None, work: Callable[[], Coroutine[Any, Any, int]]) -> int:
        begin(number)
        return _exit_code(work)

    try:
        with data_layout.locked(config):
            prepare = partial(_prepare, config, shards_named, wanted, probes)
            jobs = [
                Job(
                    "the process that prepares the stores",
                    partial(main, None, prepare),
                    partial(_hangs, probes.of[0]),
                    once=True,
                )
            ]
            if config.probe_listen:
                jobs.append(
                    Job(
                        "the process that serves probes",
                        partial(main, None, partial(_serve_probes, probes, config)),
                        # It stops only after all other processes have.
                        last=True,
                    )
                )
            supervisor.run(jobs)

            if supervisor.code is None:
                # `_prepare` chose both numbers in another process, and left them in `node.json`.
                # `datadir.claim` would refuse settings with another number of shards.
                config = msgspec.structs.replace(config, shards=datadir.shards_in(config))
                count = data_layout.processes_in(config)
                # Until now, only the first process counted for the node's probes. Without this, the
                # node would be ready while its other processes are not.
                probes.begin(count)
                jobs = []
                for number, own in enumerate(probes.of[:count]):
                    work = partial(
                        _serve,
                        config,
                        Process(number, count),
                        own,
                        # A restarted process does not greet or start the companions again.
                        lambda: not probes.of[0].restarts,
                        companions,
                    )
                    jobs.append(
                        Job(
                            f"process {process_id(config.node_id, number)}",
                            partial(main, number, work),
                            partial(_hangs, own),
                            own.ended,
                        )
                    )
                supervisor.run(jobs)
            if companions is not None:
                # They stop first, because the dispatcher needs the node to settle what it has sent.
                companions.stop()
            return supervisor.stop()
    except DataDirError as error:
        supervisor.stop()
        return _refused(error)


def _hangs(probes: Probes) -> bool:
    return not probes.serving(LIVENESS)


def _exit_code(main: Callable[[], Coroutine[Any, Any, int]]) -> int:
    async def run() -> int:
        # Without this, a burst of calls fills the socket by which gRPC wakes the loop, and all
        # calls stall. It must come before the first channel or server.
        drain_grpc_wakeups(asyncio.get_running_loop())
        return await main()

    try:
        return asyncio.run(run(), loop_factory=event_loop)
    except (ConfigError, DataDirError, StoreRefused, StorageFailed) as error:
        return _refused(error)


def _refused(error: Exception) -> int:
    """Prints why the node cannot run, and returns the exit code. With either code, `Supervisor`
    stops the whole node instead of restarting the process."""
    print(f"spillway serve: {error}", file=sys.stderr)
    return EXIT_CONFIG if isinstance(error, ConfigError) else EXIT_DATA


async def _serve_probes(probes: NodeProbes, config: NodeConfig) -> int:
    """Responds to the node's probes until the supervisor ends this process."""
    for number in STOPS:
        signal.signal(number, signal.SIG_IGN)
    with serving_probes(probes, config.probe_listen):
        await asyncio.Event().wait()
    return 0


async def _prepare(config: NodeConfig, shards_named: bool, wanted: int, probes: NodeProbes) -> int:
    """Divides the stores among as many processes as the node can have. Returns the exit
    code."""
    # The startup probe passes from now on, as waiting for the cluster may outlast it.
    probes.prepares()
    config = await with_shards(config, shards_named)
    count = min(wanted, config.shards)
    if count < wanted:
        log.warning(
            "this node runs %d processes instead of %d, because it cannot have more processes "
            "than shards",
            count,
            wanted,
        )
    check_ports(config, count)
    for number in range(count):
        for setting in ("listen", "peer_listen"):
            check_free(
                f"{setting} of process {number}" if number else setting,
                address_of(getattr(config, setting), number),
            )

    if not data_layout.divisible(config):
        log.info("this node starts its %d processes once its cluster has formed", count)
        app = App(config)
        if await _run(app, probes.of[0], partial(_await_level, app), clients=False):
            return EXIT_REMOVED if app.removed else 0
        for number in STOPS:
            signal.signal(number, signal.SIG_DFL)

    # This also forgets the last beat of the `App` above. Otherwise the supervisor would take a long
    # copy of shards for a hang, and kill it.
    probes.prepares()
    data_layout.divide(config, count)
    return 0


async def _await_level(app: App) -> None:
    """Waits until the node may have several processes."""
    await wait_until(lambda: app.divisible, math.inf, POLL_SECONDS)


async def _serve(
    config: NodeConfig,
    process: Process,
    probes: Probes,
    greets: Callable[[], bool],
    companions: Companions | None,
) -> int:
    """Runs one process of a node until it is asked to stop. Returns the exit code."""

    async def serving() -> None:
        if process.first and greets():
            # People and scripts use the greeting's addresses as soon as they see them.
            usable = companions is None or await companions.start()
            greet(config, process.of, None if companions is None else companions.plan, usable)
        if process.first:
            systemd.notify_ready()
        await asyncio.Event().wait()

    app = App(config, process)
    # With several processes, the supervisor stops the companions.
    await _run(app, probes, serving, companions=companions if process is ONLY else None)
    return EXIT_REMOVED if app.removed else 0


async def _run(
    app: App,
    probes: Probes,
    meanwhile: Callable[[], Coroutine[Any, Any, None]],
    clients: bool = True,
    companions: Companions | None = None,
) -> bool:
    """Starts a process's parts, and stops them when `meanwhile` returns. A signal, or the node's
    removal from the cluster, stops them earlier, and then this returns True."""
    loop = asyncio.get_running_loop()
    for number in STOPS:
        # SIGTERM and SIGINT then lead to the orderly stop below. The supervisor's children begin
        # with the default handlers, which would end them at once.
        loop.add_signal_handler(number, app.ending.set)
    # Without these beats, the startup and readiness probes never pass, and the supervisor cannot
    # see that the process hangs.
    watching = app.node.context.start(probes.watch(app, app.node.context.idle_timer.pause))

    starting = loop.create_task(app.start(clients))
    stopping = loop.create_task(app.ending.wait())
    await asyncio.wait((starting, stopping), return_when=asyncio.FIRST_COMPLETED)
    if not starting.done():  # it still waits for a cluster to let it in
        await cancel_all([starting])
        app.close()
        return True
    starting.result()

    working = loop.create_task(meanwhile())
    await asyncio.wait((working, stopping), return_when=asyncio.FIRST_COMPLETED)
    if companions is not None:
        # The loop must go on serving meanwhile, so that the dispatcher can settle what it has sent.
        await asyncio.to_thread(companions.stop)
    # `App.stop` sets this, too. It is set early because the beat below reads it, through
    # `App.unready`.
    app.node.shards.stopping = True
    # Readiness fails from now on, and not only after the next regular update of the probes.
    probes.beat(app)
    overdue = threading.Timer(
        STOP_SECONDS_MAX, end_process, [TimeoutError(f"shutdown has taken {STOP_SECONDS_MAX:g} s")]
    )
    overdue.daemon = True
    if app.ending.is_set():
        overdue.start()
    # This hands over leaderships, ends the clients' streams, and saves every shard.
    await app.stop()
    overdue.cancel()
    for task in (watching, working, stopping):
        task.cancel()
    return app.ending.is_set()
