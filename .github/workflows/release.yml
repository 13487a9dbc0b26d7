# Runs CI, builds and tests the wheels, and publishes them to PyPI for a release tag.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  pure:
    name: source distribution and pure wheel
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - if: github.ref_type == 'tag'
        run: ops/packaging/release --check "$GITHUB_REF_NAME"
      - run: python -m pip install -c ops/ci/constraints.txt build twine
      - run: python -m build
      - run: python -m twine check --strict dist/*
      - uses: actions/upload-artifact@v6
        with:
          name: dist-pure
          path: dist/*

  test-pure:
    name: test the pure wheel on ${{ matrix.os }}
    needs: pure
    runs-on: ${{ matrix.os }}
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v7
        with:
          name: dist-pure
          path: dist
      - run: python -m pip install -c ops/ci/constraints.txt "$(echo dist/*.whl)[testing]"
      # Not from the top of the checkout, where Python would import the sources.
      - run: python -m pytest
        working-directory: tests/compatibility/platforms/installed

  compiled:
    name: compiled wheels on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    strategy:
      fail-fast: false
      matrix:
        # On Linux, cibuildwheel builds and tests for both glibc and musl.
        os: [ubuntu-latest, ubuntu-24.04-arm, macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install -c ops/ci/constraints.txt cibuildwheel
      # [tool.cibuildwheel] in pyproject.toml selects the Pythons and the tests.
      - run: python -m cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.os }}
          path: dist/*.whl

  publish:
    if: github.ref_type == 'tag'
    needs: [ci, test-pure, compiled]
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      id-token: write # PyPI's trusted publishing
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
