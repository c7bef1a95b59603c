# The repository variable KVLANE_SOURCE is the URL of a wheel, or git+https://... of the sources.
name: test
on: [push, pull_request]
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    env:
      KVLANE_SOURCE: ${{ vars.KVLANE_SOURCE }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      # A saved cache never changes, so each run saves its own and starts from the latest.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/kvlane
          key: kvlane-${{ runner.arch }}-${{ github.run_id }}
          restore-keys: kvlane-${{ runner.arch }}-
      - run: sudo apt-get update && sudo apt-get install -y libibverbs-dev librdmacm-dev ibverbs-utils
      - run: pip install "kvlane[pytest] @ ${KVLANE_SOURCE:?set this repository variable}"
      - run: pytest --basetemp=evidence
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: captures
          path: evidence/**/*.pcapng
