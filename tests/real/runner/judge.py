"""The rules for the logs of `watched.py`. Each function returns what breaks its rule."""

import json
from collections import defaultdict

STEP_BEGINS, STEP_ENDS, BIND = "handle_preemptions", "clear_connector_metadata", "bind_connector_metadata"
PREPARATIONS = ("zero_block_ids", "copy_kv_cache_blocks_inplace")


def read_log(path):
    """The last line may be unfinished while the engine runs."""
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


def of_kind(events, kind):
    return [event for event in events if event["event"] == kind]


def races(rank):
    """A GPU may run the work after a fence at any time. So from a job's fence to its end, the runner must not write the job's
    blocks, and must not read those of a load. Returns the kind and the endangered blocks of each such job."""
    jobs, fences, begun, found = {}, {None: 0}, {}, []
    last_read, last_written = defaultdict(lambda: -1), defaultdict(lambda: -1)
    for now, event in enumerate(rank):
        match event["event"]:
            case "job":
                jobs[event["job"]] = event
            case "fence":
                fences[event["number"]] = now
            case "job begins":
                begun[event["job"]] = fences[event["fence"]]
            case "touched":
                last_read.update(dict.fromkeys(event["read"], now))
                last_written.update(dict.fromkeys(event["written"], now))
            case "jobs end":
                for number in begun.keys() & event["jobs"]:
                    job, fence = jobs[number], begun.pop(number)
                    times = [last_written] if job["kind"] == "save" else [last_written, last_read]
                    if blocks := [block for block in job["blocks"] if any(last[block] >= fence for last in times)]:
                        found.append((job["kind"], blocks))
    return found


def steps(rank):
    """The events of each step, with all that follows before the next step."""
    found = []
    for event in rank:
        if event == {"event": "call", "name": STEP_BEGINS}:
            found.append([])
        if found:
            found[-1].append(event)
    return found


def calls(step):
    """From the step's first hook to its last hook."""
    names = [event["name"] for event in of_kind(step, "call")]
    return names[: names.index(STEP_ENDS) + 1] if STEP_ENDS in names else names


def late_preparations(rank):
    """Contract H-23: the runner zeroes and copies blocks before it binds the plan. Returns the numbers of other steps."""
    after_bind = [names[names.index(BIND) :] for names in map(calls, steps(rank)) if BIND in names]
    return [number for number, names in enumerate(after_bind) if set(names) & set(PREPARATIONS)]


def early_frees(scheduler, rank):
    """Contract G38: vLLM frees no block that a step touches whose output is outstanding. Returns such steps and blocks."""
    touched = [
        {block for event in of_kind(step, "touched") for block in event["read"] + event["written"]}
        for step in steps(rank)
    ]
    planned, ended, found = 0, 0, []
    for event in scheduler:
        planned += event["event"] == "planned"
        ended += event["event"] == "output"
        if event["event"] == "freed":
            for number, blocks in enumerate(touched[ended:planned], ended):
                if both := blocks.intersection(event["blocks"]):
                    found.append((number, sorted(both)))
    return found
