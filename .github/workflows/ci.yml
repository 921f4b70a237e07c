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
          apt-get update -q && apt-get install -y -q --no-install-recommends gh iproute2
      - name: The checks of each change
        if: env.NIGHTLY != 'true'
        timeout-minutes: 90
        run: bash .ci/run
      - name: Fetch the current official TLC
        if: env.NIGHTLY == 'true'
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          read -r tag digest < <(gh api repos/tlaplus/tlaplus/releases --jq \
            '.[0] | "\(.tag_name) \(.assets[] | select(.name == "tla2tools.jar") | .digest)"')
          scripts/fetch-tlatools.sh "${tag#v}" "${digest#sha256:}" "$RUNNER_TEMP/tla2tools.jar"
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
