"""Engines and a store in simulated time, so that a result does not depend on the speed of the machine."""
