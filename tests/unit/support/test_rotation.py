"""A rotating run keeps every hard case, orders the others by commit, and counts the rest."""

import subprocess

import pytest

from tests.support.repository import run_python

pytestmark = pytest.mark.slow

FILES = {
    "pytest.ini": "[pytest]\nmarkers =\n hard\n long\n",
    "tests/conftest.py": """
import os, pathlib, types, pytest
from tests.support.plugins import rotation

LOG = pathlib.Path("started")
collect_ignore = ["engines"]
# Each case takes one second of this clock.
rotation.time = types.SimpleNamespace(monotonic=lambda: len(LOG.read_text().split()))

@pytest.fixture(autouse=True)
def note(request):
    with LOG.open("a") as log:
        print(request.node.name, file=log)
    if request.node.name == os.environ["DIES"]:
        os._exit(1)
""",
    "tests/unit/test_cases.py": """
import pytest

@pytest.fixture(scope="module")
def agent(): pass

@pytest.mark.parametrize("number", range(4))
def test_shared(agent, number): pass

@pytest.mark.parametrize("number", range(20))
def test_plain(number): pass

@pytest.mark.parametrize("end", ["stop", pytest.param("kill", marks=pytest.mark.hard)])
def test_end(end): pass

@pytest.mark.hard
@pytest.mark.parametrize("number", range(2))
def test_etcd(number): pytest.skip("install etcd")

@pytest.mark.long
def test_long(): pass
""",
    "tests/engines/test_engine.py": "def test_one(): pass\nasync def test_two(): pass\n",
    "tests/soak/__main__.py": "",
}
HARD = ["test_end[kill]", "test_etcd[0]", "test_etcd[1]"]
CASES = 28
COUNTS = """Left out by the run of 'not long':
     25 cases: out of time
      2 cases: skipped, install etcd
      1 cases: long, for make test-long
      2 test functions in tests/engines: not collected by this run
      1 programs in tests/soak: not collected by this run
"""
PARALLEL = ("-pxdist.plugin", "-n2", "--dist=worksteal")


def commit(project):
    author = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    command = ["git", *author, "commit", "-qm", "Test", "--allow-empty", "--no-gpg-sign"]
    subprocess.run(command, cwd=project, check=True)


@pytest.fixture
def project(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    commit(tmp_path)
    return tmp_path


def run(project, *options, dies="", status=0):
    """Return pytest's output, and the cases in the order of their starts."""
    (project / "started").write_text("")
    plugins = ["-ptests.support.plugins.rotation", "-ptests.support.plugins.left_out"]
    arguments = ["-m", "pytest", *plugins, "-ra", "-m", "not long", *options]
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "DIES": dies}
    done = run_python(arguments, cwd=project, env=variables)
    output = done.stdout + done.stderr
    assert done.returncode == status, output
    return output, (project / "started").read_text().split()


@pytest.mark.parametrize("workers", [(), PARALLEL], ids=["alone", "parallel"])
def test_a_run_without_time_keeps_the_hard_cases_and_counts_the_rest(project, workers):
    output, started = run(project, "--rotate-for-s=0", "--left-out-file=counts", *workers)
    assert sorted(started) == HARD
    assert output.endswith(COUNTS)
    assert (project / "counts").read_text() == COUNTS
    assert len(output.splitlines()) < 25
    assert "\ntests/unit/test_cases.py" not in output


def test_the_order_follows_the_commit_and_ends_at_the_deadline(project):
    _, first = run(project, "--rotate-for-s=100")
    commit(project)
    _, second = run(project, "--rotate-for-s=100")
    assert first != second
    for order in (first, second):
        assert len(set(order)) == CASES
        assert sorted(order[:3]) == HARD
        assert " ".join(f"test_shared[{number}]" for number in range(4)) in " ".join(order)
    _, repeated = run(project, "--rotate-for-s=10", "--rotate-commit=HEAD~")
    assert repeated == first[:10]


def test_workers_take_cases_from_the_front_of_the_order(project):
    _, order = run(project, "--rotate-for-s=100")
    _, started = run(project, "--rotate-for-s=8", *PARALLEL)
    assert len(started) >= 8
    assert set(HARD) <= set(started) <= set(order[:12])  # a worker holds two cases


def test_a_dead_worker_fails_the_run_and_costs_no_other_hard_case(project):
    output, started = run(project, "--rotate-for-s=0", *PARALLEL, dies=HARD[0], status=1)
    assert sorted(started) == HARD
    assert output.endswith(COUNTS)


def test_a_plain_run_has_all_cases_and_appends_its_skips(project):
    (project / "counts").write_text("earlier\n")
    _, started = run(project, "--left-out-file=counts")
    assert len(started) == CASES
    earlier, _, *rows = (project / "counts").read_text().splitlines()
    assert earlier == "earlier"
    assert rows == ["      2 cases: skipped, install etcd"]


@pytest.mark.parametrize(
    "option", ["--rotate-for-s=-1", "--rotate-commit=nothing", "--left-out-file=no/folder"]
)
def test_a_bad_option_is_named_before_any_case(project, option):
    output, started = run(project, "--rotate-for-s=1", option, status=pytest.ExitCode.USAGE_ERROR)
    assert option.partition("=")[0] in output
    assert not started


def test_a_hard_case_cannot_be_long(project):
    with (project / "tests/unit/test_cases.py").open("a") as file:
        file.write("pytest.mark.hard(test_long)\n")
    output, _ = run(project, "--rotate-for-s=1", status=pytest.ExitCode.USAGE_ERROR)
    assert "test_long is hard" in output
