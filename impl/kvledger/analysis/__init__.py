"""The operator's calculations on recorded requests: `sizing/` for `kvledger plan`, and `misses/` for `kvledger explain`.

They read files, and need neither vLLM nor a store. An engine imports nothing from here. It only writes the request logs, whose
format is in `scheduler/request_log/format.py`.
"""
