"""Fleets of engines that share a small store, in simulated time. The differential test plays these fleets, too."""
