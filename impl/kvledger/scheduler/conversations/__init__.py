"""Keeps only the states that the next turn of a conversation needs. Model: `spec/models/Conversations.tla`.

A *state* is what the sliding groups need so that a hit can end at some position: a recurrent state, or the blocks of a window.
A *turn* is a request that resumes at one state and writes later states. It *supersedes* the states before that state.

- `turns.py` says which states a request has read and written.
- `notes.py` keeps what engines must know of each other's turns.
- `superseder.py` is the thread that finds superseded states, and puts their files first in the folder's eviction.
- `removals.py` removes them from the store's memory when that is nearly full.
"""
