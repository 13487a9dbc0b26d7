"""A few quick classes of the upstream test suites, and their harness. ``ops/nightly upstream`` runs them all."""

import csv
from pathlib import Path

import pytest

from tests.compatibility.interop.upstream_suite import building
from tests.compatibility.interop.upstream_suite.results import (
    ALL_METHODS,
    CLASSES,
    EXCLUDED,
    HERE,
    INTENDED,
    INTENDED_FAILURES,
    OURS,
    REFEREE,
    count,
    tabulate,
)
from tests.compatibility.interop.upstream_suite.running import run_suite
from tests.kit.samples import sample

QUICK = {
    "StatTest": ALL_METHODS,
    "MultiOperationTest": "testCreate2",
    "SaslDigestAuthOverSSLTest": ALL_METHODS,
    "ReconfigLegacyTest": "testConfigFileBackwardCompatibility",
    "TestTransactionsNew": "testBasic",
}


@pytest.mark.sampled(1)
@pytest.mark.realtime
@pytest.mark.skipif(
    not building.is_installed(), reason="run python -m tests.compatibility.interop.upstream_suite --install"
)
@pytest.mark.parametrize("name", sample(QUICK, long=["StatTest", "TestTransactionsNew"]))
async def test_upstream_class_passes(name, tmp_path):
    selected = {CLASSES[name]: QUICK[name]}
    tally = await run_suite(selected, tmp_path)
    assert tally.passed, tally.summary()
    assert not tally.failed + tally.failed_with_referee, tally.summary()
    log = tmp_path / OURS / f"{CLASSES[name]}.log"
    log.unlink()
    assert await run_suite(selected, tmp_path) == tally
    assert not log.exists(), "a finished class ran again"


def test_only_passing_tests_count_as_alike(tmp_path):
    words, unfinished = CLASSES["FourLetterWordsTest"], CLASSES["StatTest"]
    outcomes = {
        OURS: "a passed,b failed,c failed,d failed,d passed,e serverless,(class) failed",
        REFEREE: "b passed,c failed,(class) failed",
    }
    for server, listed in outcomes.items():
        (tmp_path / server).mkdir()
        lines = ("\t".join([*each.split(), "0", ""]) + "\n" for each in listed.split(","))
        (tmp_path / server / f"{words}.tsv").write_text("".join(lines))
    tally = count(tmp_path, [words, unfinished])
    assert [[each.partition("#")[2].partition(":")[0] for each in verdict] for verdict in tally] == [
        ["a"],
        [],
        ["b", "d", "(class)", "(class)"],
        ["c"],
    ]
    assert tabulate(tmp_path, [words, unfinished]).splitlines() == [
        "class\tpassed\tintended\tfailed\tfailed_with_referee",
        "FourLetterWordsTest\t1\t0\t3\t1",
        "StatTest\t0\t0\t1\t0",
    ]


EXPECTED = INTENDED_FAILURES["QuorumSSLTest#testOCSP"]


@pytest.mark.parametrize(
    ("outcome", "message", "referee", "verdict"),
    [
        ("failed", f"AssertionFailedError: {EXPECTED})", "passed", "intended"),
        ("failed", f"AssertionFailedError: {EXPECTED})", "failed", "failed_with_referee"),
        ("failed", "timeout after 300 s", "passed", "failed"),
        ("failed", "timeout after 300 s", "failed", "failed"),
        ("passed", "", "passed", "failed"),
        ("serverless", "", "passed", "failed"),
        ("skipped", "", "passed", "failed"),
    ],
)
def test_deliberate_difference_must_fail_with_its_expected_message(tmp_path, outcome, message, referee, verdict):
    name = CLASSES["QuorumSSLTest"]
    for server, result in ((OURS, f"{outcome}\t0\t{message}"), (REFEREE, f"{referee}\t0\t")):
        (tmp_path / server).mkdir()
        (tmp_path / server / f"{name}.tsv").write_text(f"testOCSP[1]\t{result}\n")
    assert [field for field, tests in count(tmp_path, [name])._asdict().items() if tests] == [verdict]


def test_exactly_the_deliberate_differences_have_an_expected_message():
    assert INTENDED_FAILURES.keys() == {test for test, reason in EXCLUDED.items() if reason.startswith(INTENDED)}
    assert all(INTENDED_FAILURES.values())


def test_every_exclusion_has_a_reason_and_deliberate_ones_are_documented():
    differences = (Path(__file__).parent / "upstream_suite/README.md").read_text(encoding="utf-8")
    for test, reason in EXCLUDED.items():
        name = test.partition("#")[0]
        assert name in CLASSES
        assert reason.startswith((INTENDED, "internals:", "plug-in:", "harness:", "network:")), test
        assert not reason.startswith(INTENDED) or f"`{name}`" in differences, test


def test_the_manual_states_the_recorded_counts():
    rows = list(csv.DictReader((HERE / "counts.tsv").read_text().splitlines(), delimiter="\t"))
    passed, intended, failed = (sum(int(row[name]) for row in rows) for name in ("passed", "intended", "failed"))
    manual = (Path(__file__).parents[3] / "ops/docs/verification.md").read_text(encoding="utf-8")
    assert [row["class"] for row in rows] == list(CLASSES)
    figures = {f"{figure:,}" for figure in (passed + intended + failed, passed, intended)}
    assert figures <= {word.strip(".,;:()") for word in manual.split()}
