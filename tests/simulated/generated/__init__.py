"""The generated test: drawn conversations on drawn deployments of published models. `./dev generate --help` explains it.

- `story` defines a set-up, a story and a finding. `draws` has Hypothesis's strategies for set-ups and stories.
- `fleet` plays a story on two engines of `tests.simulated.published`. A `client` sends each request, and may disturb it.
- `inputs` makes vLLM's requests, and `incidents` has what happens to a whole engine or to the store.
- `trainer` updates, probes, pauses and resets an engine through its `core`. `account` says who must share afterwards.
- `sibling` is a second connector, and `pool` watches and reuses an engine's free blocks.
- `lower_tier` is a further tier below the memory, and `ballast` fills the store with old objects.
- `rotation` moves the stored objects to an old secret.
- `wall_clock` lets deadlines pass. `erasure` runs `kvledger forget`, and checks where the customers' objects lie.
- `wrong_labels` has the faults that these rules must find.
- `reference` says what each request must hit, and `audit` reads each stored object back.
- `search` builds a set-up and plays its stories. `shrink` makes a failed story short.
- `lines` measures which of vLLM's lines run, and `share` reports that. `left_out.toml` says what does not count.
- `found.toml` has stories that once failed, and `test_generated` replays them.
"""
