# The compilers and runtimes that .ci/install expects on the PATH. The workflows install them with micromamba.
name: toolchain
channels: [conda-forge]
dependencies:
  - python=3.15
  - gcc=16
  - go  # go.mod requires the version
  - maven
  - nodejs=26
  - openjdk=25
  - rust  # Cargo.toml requires the version
