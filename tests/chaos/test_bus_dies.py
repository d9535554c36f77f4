"""NATS dies or freezes at every failpoint. Masks are removed without it, and the events are published later."""

import pytest

from holdfast.services.laboratory.stack.subprocess_stack import NATS_PROCESS_NAME
from tests.chaos.cell_runner import CellRunner, cells_of
from tests.chaos.cells import Cell

pytestmark = pytest.mark.asyncio(loop_scope="module")


@cells_of(NATS_PROCESS_NAME)
async def test_p2_p9_every_mask_ends_without_nats(
    cell_runner: CellRunner, cell: Cell, request: pytest.FixtureRequest
) -> None:
    await cell_runner.run(cell, request.node)
