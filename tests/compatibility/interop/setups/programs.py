"""Builds the holder of each client.

Debian builds ZooKeeper's C client without TLS and SASL, so ``install_c_library`` builds it from source.
``.ci/install`` does that. Only the nightly run needs the newest Java client and the Rust crate, so it installs them.
"""

import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.compatibility.interop.containers.commands import attempt, require, run
from tests.compatibility.interop.go_client.programs import build_program
from tests.kit.launcher import JARS, REPOSITORY, SMALL_JVM

HERE = Path(__file__).parent
C_LIBRARY = REPOSITORY / "build/c-client/libzookeeper.a"
C_FEATURES = ("-DTHREADED", "-DHAVE_OPENSSL_H", "-DHAVE_CYRUS_SASL_H")
C_MODULES = ("addrvec", "mt_adaptor", "recordio", "zk_hashtable", "zk_log", "zk_sasl", "zookeeper")
JAVA_CLIENT = REPOSITORY / "build/java-client"
RUST_HOLDER = REPOSITORY / "build/rust-holder/debug/holder"
RUST_PACKAGES = ("libclang1-14", "libclang-common-14-dev", "pkg-config")
"""The Debian packages with which the Rust crate generates its bindings to Kerberos."""
BUILD_TIMEOUT_S = 900
JVM = (*SMALL_JVM, "-XX:-UsePerfData")
"""The name of a JVM's statistics file is its process id, which is not unique among PID namespaces."""


def install_c_library():
    """Download and build ``C_LIBRARY``, unless it exists. The machine's package lists stay unchanged."""
    if C_LIBRARY.exists():
        return
    with TemporaryDirectory() as name:
        directory = Path(name)
        _unpack_source(directory)
        client = directory / "zookeeper-client/zookeeper-client-c"
        records = directory / "zookeeper-jute/src/main/resources/zookeeper.jute"
        compiler = ("-cp", JARS / "zookeeper-jute.jar", "org.apache.jute.compiler.generated.Rcc")
        run("java", *SMALL_JVM, *compiler, "-l", "c", records, cwd=directory)
        template = (client / "cmake_config.h.in").read_text()
        (directory / "config.h").write_text(template.replace("#cmakedefine", "#define"))  # Linux has every feature.
        sources = [*(client / f"src/{module}.c" for module in C_MODULES), *client.glob("src/hashtable/*.c")]
        options = (*C_FEATURES, "-DFIPS_mode()=0", "-I.", f"-I{client}/include")  # OpenSSL 3 has no FIPS_mode.
        run("gcc", "-c", "-w", *options, "zookeeper.jute.c", *sources, cwd=directory)
        run("ar", "rcs", C_LIBRARY.name, *directory.glob("*.o"), cwd=directory)
        C_LIBRARY.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(directory / C_LIBRARY.name, C_LIBRARY)


def _unpack_source(directory):
    line = "--format=deb-src $(REPO_URI) $(RELEASE) main"
    sources = run("apt-get", "indextargets", line, "Origin: Debian", "Created-By: Packages")
    (directory / "sources.list").write_text(f"{sources}\n")
    (directory / "lists/partial").mkdir(parents=True)
    paths = {"Etc::SourceList": "sources.list", "Etc::SourceParts": "none", "State::Lists": "lists", "Cache": "."}
    options = [f"--option=Dir::{key}={directory / name}" for key, name in paths.items()]
    run("apt-get", *options, "update")
    run("apt-get", *options, "source", "--download-only", "zookeeper", cwd=directory)
    (archive,) = directory.glob("*.orig.tar.gz")
    run("tar", "--extract", "--strip-components=1", "--file", archive, cwd=directory)


def install_nightly_clients():
    """Download the newest Java client, and build the Rust holder."""
    if attempt("dpkg-query", "--status", *RUST_PACKAGES).returncode != 0:
        run("apt-get", "update", "-qq")
        run("apt-get", "install", "-y", "-qq", "--no-install-recommends", *RUST_PACKAGES, timeout_s=BUILD_TIMEOUT_S)
    options = ("--manifest-path", HERE / "rust_holder/Cargo.toml", "--target-dir", RUST_HOLDER.parents[1])
    run("cargo", "build", "--locked", *options, timeout_s=BUILD_TIMEOUT_S)
    shutil.rmtree(JAVA_CLIENT, ignore_errors=True)  # It may have the libraries of an earlier version.
    options = ("--file", HERE / "java_client.xml", f"-DoutputDirectory={JAVA_CLIENT}")
    run("mvn", "--quiet", "--batch-mode", "dependency:copy-dependencies", *options, timeout_s=BUILD_TIMEOUT_S)


def build_nightly_holders(directory):
    """Like ``build_holders``, for the clients of ``install_nightly_clients``."""
    return {"Java": _build_java_holder("JavaHolder", f"{JAVA_CLIENT}/*", directory), "Rust": [RUST_HOLDER]}


def _build_java_holder(name, libraries, directory):
    class_path = f"{directory}:{libraries}"
    options = (*(f"-J{option}" for option in SMALL_JVM), "-proc:none", "-cp", class_path)
    run("javac", *options, "-d", directory, HERE / f"{name}.java")
    return ["java", *JVM, "-cp", class_path, name]


def build_holders(directory):
    """Build the holders in ``directory``, and return their commands by the name of the client."""
    require(C_LIBRARY.exists() and "CURATOR_JARS" in os.environ, "run .ci/install, and set CURATOR_JARS")
    curator = _build_java_holder("Holder", f"{os.environ['CURATOR_JARS']}/*:{JARS / 'slf4j-simple.jar'}", directory)
    libraries = (C_LIBRARY, "-lssl", "-lcrypto", "-lsasl2", "-lpthread", "-lm")
    options = (*C_FEATURES, "-Wall", "-Werror", "-I/usr/include/zookeeper")
    run("gcc", *options, HERE / "holder.c", *libraries, "-o", directory / "holder")
    return {
        "Curator": curator,
        "kazoo": [sys.executable, HERE / "kazoo_holder.py"],
        "C": [directory / "holder"],
        "Go": [build_program("watcher", directory)],
    }
