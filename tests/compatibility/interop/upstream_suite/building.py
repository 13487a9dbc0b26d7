"""Fetches the jars, compiles the harness and generates its key stores, once for each version of the harness."""

import hashlib
import re
import shutil
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILD = HERE.parents[3] / "build/upstream-suite"
SOURCES = sorted(HERE.glob("src/**/*.java"))
JVM = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", f"-Dlogback.configurationFile={HERE}/logback.xml"]


class SetupFailed(Exception):
    """The suite cannot run on this machine, or with these arguments."""


def _directory(*inputs):
    return BUILD / hashlib.sha256(b"".join(each.read_bytes() for each in inputs)).hexdigest()[:12]


JARS = _directory(HERE / "pom.xml") / "jars"
CLASSES = _directory(HERE / "pom.xml", *SOURCES) / "classes"
TEST_DATA = _directory(Path(__file__)) / "data"


def jars():
    """Return the paths of the jars in Maven's local repository; none if they have not been fetched."""
    found = JARS.read_text().split(":") if JARS.exists() else []
    return found if all(Path(jar).exists() for jar in found) else []


def is_installed():
    return bool(jars()) and CLASSES.exists() and TEST_DATA.exists()


def install():
    """Build whatever is missing. Only fetching the jars needs the network."""
    if not jars():
        JARS.parent.mkdir(parents=True, exist_ok=True)
        goal = "org.apache.maven.plugins:maven-dependency-plugin:2.8:build-classpath"
        _run("mvn", "--quiet", "--batch-mode", "-f", HERE / "pom.xml", goal, f"-Dmdep.outputFile={JARS}")
    for target, fill in ((CLASSES, _compile), (TEST_DATA, _generate_key_stores)):
        if not target.exists():
            partial = target.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir(parents=True)
            fill(partial)
            partial.rename(target)


def _compile(directory):
    class_path = ":".join(jars())
    _run("javac", "-J-XX:TieredStopAtLevel=1", "-nowarn", "-proc:none", "-d", directory, "-cp", class_path, *SOURCES)
    tests = next(jar for jar in jars() if re.search(r"/zookeeper-[\d.]+-tests\.jar$", jar))
    _run(*JVM, "-cp", f"{directory}:{class_path}", "suite.Patch", directory, tests)


def _generate_key_stores(directory):
    """Generate the self-signed stores that ZooKeeper's TLS tests expect; its published jar has none."""
    stores = directory / "ssl"
    stores.mkdir()
    common = ("-storetype", "JKS", "-storepass", "testpass", "-alias", "test", "-noprompt")
    key = ("-genkeypair", "-keyalg", "RSA", "-keypass", "testpass", "-validity", "3650", "-dname", "CN=localhost")
    for name in ("testKeyStore.jks", "testUntrustedKeyStore.jks"):
        _run("keytool", *key, "-ext", "san=dns:localhost,ip:127.0.0.1", "-keystore", stores / name, *common)
    for action, name in (("-exportcert", "testKeyStore.jks"), ("-importcert", "testTrustStore.jks")):
        _run("keytool", action, "-file", stores / "test.der", "-keystore", stores / name, *common)


def _run(*command):
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise SetupFailed(f"{command[0]} failed:\n{done.stdout}")
