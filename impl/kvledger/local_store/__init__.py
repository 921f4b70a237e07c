"""The local store: a Mooncake master and its memory on this host, and how engines find and use it."""
