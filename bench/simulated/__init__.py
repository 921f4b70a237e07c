"""Engines and a store in simulated time, so that a result does not depend on the speed of the machine.

Replays, fleets and the differential test run both connectors under these rules:

- kvledger's scheduler side and Mooncake's master read a simulated clock, so Mooncake's default lease covers 10 s of the
  traffic. The master gets the clock from a small preloaded library, clock.c, which needs gcc.
- The clock stands still during lookups, transfers and the master's eviction, so no save finds the store full only
  because the eviction is late.
- In fleets and in the differential test, link.py holds a copy's report back until the copy would have ended. The
  in-tree connector's pins last that long. kvledger's pins end when the rest of the save fits into 512 MiB of staging
  memory. With both connectors, a save begins after its step's forward pass, and other engines can find its objects from
  then on.
"""
