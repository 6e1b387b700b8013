"""Serves ShareService: takes what other nodes report to this one, and lends them permits. On the
peers' port only.

Limits and storage quotas apply to the whole cluster, but each process enforces them in its own
shards. These calls carry what the processes must know of each other for that.
"""

from __future__ import annotations

from typing import Any

from spillway.broker.runtime.limits.peer_reports import PeerReports
from spillway.broker.runtime.limits.permit_borrower import PermitBorrower
from spillway.broker.runtime.limits.permit_lender import PermitLender
from spillway.peer.v1 import share_service_pb2 as pb
from spillway.peer.v1 import share_service_pb2_grpc


class ShareService(share_service_pb2_grpc.ShareServiceServicer):
    """Hands each call to the part of `runtime.limits` that it is for."""

    def __init__(
        self, reports: PeerReports, lender: PermitLender, borrower: PermitBorrower
    ) -> None:
        self._reports = reports
        self._lender = lender
        self._borrower = borrower

    async def Pool(self, request: pb.PoolRequest, context: Any) -> pb.PoolResponse:
        """Takes a report on its way to the meta group's leader, or the cluster's total on its way
        back."""
        # `report_tree` only keeps the report, and uses it in its next exchange. Without it, this
        # process would not know how much of the limits and storage quotas the others use.
        return self._reports.pool.receive(request)

    async def Borrow(self, request: pb.BorrowRequest, context: Any) -> pb.BorrowResponse:
        """Lends permits to another process, or takes them back."""
        return self._lender.borrow(request)

    async def WakeBorrower(
        self, request: pb.WakeBorrowerRequest, context: Any
    ) -> pb.WakeBorrowerResponse:
        """Makes this process call Borrow at once, because the lender has changed its permits."""
        self._borrower.wake(request.process_id)
        return pb.WakeBorrowerResponse()
