"""What any part of kvledger needs in order to run: clocks and time limits, threads and queues, and the handling of faults.

The wrappers of system calls and of the compiler are here, too, and the checks of a directory. Nothing in this folder knows vLLM,
Mooncake's client or a KV block, and it imports only `errors.py` and `protocol/`.
"""
