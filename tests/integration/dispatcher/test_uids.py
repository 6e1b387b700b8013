"""Sends the events of several clusters to one receiver."""

from __future__ import annotations

import asyncio
import re
from contextlib import ExitStack
from pathlib import Path

from spillway.client import Client

from tests.integration.broker.test_backup import spillway
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.dispatcher.uids import destination, dispatcher, names
from tests.integration.http_receiver import Receiver


async def test_uids_differ_between_new_clusters_and_between_restores_of_one_backup(
    receiver: Receiver, tmp_path: Path
) -> None:
    """Event 0 is in the backup, and has one uid in all three clusters that send it. Tags must
    differ, as sequences may by chance."""
    backup = str(tmp_path / "backup")
    for number, nodes in enumerate((1, 3, 1, 1)):
        (directory := tmp_path / str(number)).mkdir()
        processes, restores = ClusterProcesses(directory, nodes, ["--shards", "1"]), number >= 2
        with ExitStack() as stack:
            stack.callback(processes.end)
            if restores:
                code, _, error = await spillway(
                    "restore", backup, "--data-dir", str(directory / "n1"), "--node-id", "n1"
                )
                assert code == 0, error
            await asyncio.to_thread(processes.start)
            async with Client(processes.addresses) as client, client.producer() as producer:
                if restores:
                    await client.admin.resume("d")
                else:
                    await client.admin.create_destination(destination(receiver))
                await producer.send("d", b"%d" % number)
            if number == 0:
                assert (await spillway("backup", backup, "-a", processes.addresses[0]))[0] == 0
            stack.enter_context(dispatcher(processes.addresses[0]))
            await receiver.until(lambda number=number: bool(names(receiver, number)))

    uids = [name for number in range(4) for name in names(receiver, number)]
    assert (
        len(uids) == len({name.split("-")[2] for name in uids}) == 4 and len(receiver.requests) >= 6
    )
    assert all(re.fullmatch(r"[a-z0-9-]{1,36}", name) for name in uids)
