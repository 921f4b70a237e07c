"""A rank's saves and loads, and the threads that run them."""
