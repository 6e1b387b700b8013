"""Gives tests to pytest's processes from both ends of the list.

`make test` lists the tests of real nodes first, and those that only compute last. Nodes and their load use the processor for as long as a
test lasts, so many such tests at once make each other expensive. Beside tests that compute, they end sooner.
"""
from __future__ import annotations

from xdist.scheduler import LoadGroupScheduling
from xdist.workermanage import WorkerController


class TwoEnds(LoadGroupScheduling):
    """Lets every third process begin with the last test."""

    def _assign_work_unit(self, node: WorkerController) -> None:
        if self.nodes.index(node) % 3 == 2:
            self.workqueue.move_to_end(next(reversed(self.workqueue)), last=False)
        super()._assign_work_unit(node)
