"""What the store can add to vLLM's own cache. The scheduler side asks `hits.Hits`."""
