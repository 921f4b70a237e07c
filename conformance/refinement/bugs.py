"""The two bugs of `spec/Bug52360.cfg` and `spec/Bug51637.cfg`, put back into the connector and found by the Hypothesis machine.

The machine usually compares every pin with the model, so it would stop long before any harm is done. Here it checks only
`PinnedNotFreed`, and so arrives at the story that TLC tells.
"""

from conformance.model.story import items, transfers
from conformance.refinement import machine
from conformance.refinement.core import Adapter
from conformance.refinement.twins.patches import PATCHES
from conformance.refinement.world import State
from conformance.tla.graph import export

TWINS = {"52360": "no-pins", "51637": "late-report-to-new-job"}
"""By vLLM's issue, which also names the bug's slice: the patch that takes the fix out of the connector."""


def freed_under_transfer(adapter: Adapter, state: State) -> list[str]:
    """The blocks that a rank is reading, although the connector has let them become free."""
    return [
        f"block {block} is free while rank {rank} copies it for job {job}"
        for rank, job, index in transfers(state["dma"])
        for at, block, _ in items(state["job"][job - 1])
        if at == index and adapter.pool.blocks[block].ref_cnt == 0
    ]


def failures(issue: str, profile: str = "dev") -> tuple[str, str]:
    """The shortest failing trace that the machine finds with the fix, and without it. Each is empty if there is none."""
    graph = export(issue)
    with_fix = machine.run(graph, profile, freed_under_transfer)["failure"]
    with PATCHES[TWINS[issue]]():
        return with_fix, machine.run(graph, profile, freed_under_transfer)["failure"]
