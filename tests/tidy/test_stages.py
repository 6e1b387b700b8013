"""Checks that CI runs each test once. `stage_of` gives a test one stage, so it remains to check
that each stage is run, and that it opens the files which have its tests."""

import re
import subprocess

import pytest
import yaml

from tests.checkout import ROOT
from tests.lanes import FOLDERS
from tests.stages import COMPUTING, HOMES, NOT_QUICK, QUICK, STAGES, Selection, stage_of

SCRIPT = ROOT / ".ci/run"


def test_the_script_has_each_stage():
    refused = subprocess.run([SCRIPT, "no-such-stage"], capture_output=True, text=True)
    assert refused.returncode == 2
    assert sorted(refused.stderr.partition("Choose from:")[2].split()) == sorted(["lint", *STAGES])


@pytest.mark.parametrize(("name", "native"), [("compiled", "1"), ("interpreted", "0")])
def test_the_script_joins_only_stages_that_load_the_same_modules(name, native):
    (stages,) = re.findall(rf"^{name}=\((.*)\)$", SCRIPT.read_text(), re.MULTILINE)
    assert {STAGES[stage] for stage in stages.split()} == {native}


def test_the_workflow_has_a_job_for_each_stage():
    workflow = yaml.safe_load((ROOT / ".github/workflows/test.yml").read_text())
    jobs = workflow["jobs"]["stage"]["strategy"]["matrix"]["include"]
    assert {job["stage"]: job["compiled"] for job in jobs} == {"lint": False} | {
        stage: native != "0" for stage, native in STAGES.items()
    }


def test_the_paths_of_the_stages_exist():
    """After a rename, their tests would silently move to another stage."""
    paths = (*HOMES, *QUICK, *NOT_QUICK)
    assert [path for path in paths if not (ROOT / path.split("::")[0]).exists()] == []
    assert {*HOMES.values(), *COMPUTING} <= {*STAGES, None}
    assert all((ROOT / "tests" / name).is_dir() for names in FOLDERS.values() for name in names)


def test_only_the_tests_of_a_built_release_are_in_no_stage():
    any_stage = Selection(list(STAGES), None)
    files = (ROOT / "tests").rglob("test_*.py")
    left_out = {file.parent.name for file in files if not any_stage.may_have_tests_of(file)}
    assert left_out == {"release"}


@pytest.mark.parametrize(
    ("test", "marks", "stage"),
    [
        ("tests/unit/cli/test_top.py::test", set(), "quick"),
        ("tests/unit/cli/test_top.py::test", {"slow"}, "interpreted"),
        ("tests/unit/broker/test_probes.py::test", set(), "simulations"),
        ("tests/unit/broker/test_probes.py::test", {"interpreted"}, "quick"),
        ("tests/unit/broker/test_probes.py::test", {"interpreted", "slow"}, "interpreted"),
        ("tests/simulation/dispatcher/test_new.py::test[1]@group", set(), "dispatcher"),
        ("tests/simulation/raft/test_new.py::test", {"long", "interpreted"}, None),
        ("tests/webhooks/test_new.py::test", set(), "nodes"),
        ("tests/webhooks/test_new.py::test", {"interpreted"}, "interpreted"),
    ],
)
def test_a_test_runs_compiled_unless_it_cannot(test, marks, stage):
    assert stage_of(test, marks) == stage


def test_a_file_is_opened_by_each_stage_that_has_one_of_its_tests():
    mixed = ROOT / "tests/unit/cluster/raft/test_gaps.py"  # some of its tests are `interpreted`
    opening = {stage for stage in STAGES if Selection([stage], None).may_have_tests_of(mixed)}
    assert {"simulations", "quick"} <= opening
    assert "nodes" not in opening
