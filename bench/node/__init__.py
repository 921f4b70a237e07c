"""Fixed costs with the counts of a GPU node: eight ranks, prompts of 131,072 tokens, and steps of 10 ms."""
