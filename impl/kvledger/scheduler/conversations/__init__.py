"""Lets the states age faster that a conversation has left behind. Model: `spec/models/Conversations.tla`.

A *state* is what the sliding groups need so that a hit can end at some position: a recurrent state, or the blocks of a window.
A *turn* is a request that resumes at one state and writes later states. It *supersedes* the states before that state.

- `turns.py` says which states a request has read and written.
- `notes.py` keeps what engines must know of each other's turns.
- `superseder.py` is the thread that finds superseded states, and lets their files age faster.
- `removals.py` removes them from the store's memory when they are old enough.
- `last_uses.py` and `eviction_age.py` estimate the two ages that Mooncake does not tell.
"""
