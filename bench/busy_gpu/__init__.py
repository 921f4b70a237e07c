"""The first tokens of hits beside long prefills, on the simulated GPU of `bench/node`."""
