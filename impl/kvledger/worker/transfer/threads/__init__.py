"""The threads that run a rank's saves and loads, for staged and for direct transfers."""
