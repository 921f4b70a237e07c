"""Finds out how much of a prompt the store has beyond the local prefix cache, and decides whether to load it.

The scheduler side calls only `hits.Hits` for each request. A lookup passes these files:

- `hits.py` answers vLLM's question "how many tokens can you load?".
- `request_lookups.py` starts one lookup for each waiting request, and keeps the answer until vLLM admits the request.
- `look_ahead.py` chooses the requests of a long queue whose lookups start early.
- `service.py` is the thread of the lookups. It puts the questions of many lookups into one call.
- `memory.py` asks the store, and `below.py` asks the tiers for what the store's memory lacks.
- `recent.py` lets the lookups of a burst share their answers.
- `questions.py` decides which blocks a lookup asks for next, and where its hit ends.

On a busy engine, `overtaking.py` keeps the order of vLLM's queue, and `prefetches.py` chooses what the ranks read ahead.

The words of this folder:

- A block's *name* is the part of its key that depends on the request (`identity/names.py`). Fields called `hashes` hold names.
- A request's blocks are numbered over all cache groups, in the order in which they become full (`cache/groups.py`).
- A *shard* is one rank's object of a block. The store has a block only if it has every shard.
- A *form* is an object format together with a number of shards (`keys.Form`). Each form of a block has its own keys.
- A *hit* is a prefix of a prompt for which the store has every block that the model needs to continue.
"""
