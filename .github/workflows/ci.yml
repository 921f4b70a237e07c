name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  spec:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check the core models with the official TLC
        env:
          GH_TOKEN: ${{ github.token }} # runners share their addresses, and with them the API's limit for anonymous requests
        run: docker build --progress plain --target spec --build-arg MODELS=--ci --secret id=github_token,env=GH_TOKEN .

  check:
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-bookworm # the RDMA guest and the browser come from Debian's packages
      options: --privileged --init --shm-size 4g # tests make network and mount namespaces
    timeout-minutes: 360
    defaults:
      run:
        shell: bash
    env:
      NIGHTLY: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests of earlier releases read the history
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Prepare the container
        run: |
          dirname "$MAMBA_EXE" >>"$GITHUB_PATH"
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -q && apt-get install -y -q --no-install-recommends iproute2
      - name: The checks of each change
        if: env.NIGHTLY != 'true'
        timeout-minutes: 90
        run: bash .ci/run
      - name: Fetch the current official TLC
        if: env.NIGHTLY == 'true'
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          python -m scripts.fetch_tlc "$RUNNER_TEMP/tla2tools.jar" --token-file <(echo "$GH_TOKEN")
          echo "TLA2TOOLS_JAR=$RUNNER_TEMP/tla2tools.jar" >>"$GITHUB_ENV"
      - name: The nightly checks
        if: env.NIGHTLY == 'true'
        timeout-minutes: 345 # the job must still keep its results
        run: ./dev test --nightly
      - name: Keep the outcomes and durations
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: results
          path: .cache/results/
          include-hidden-files: true
