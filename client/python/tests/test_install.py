"""Installs the package in each way, in a fresh environment outside the checkout, and runs the README's example.

$WHEELS has the wheel and the source distribution. The git URL installs the last commit.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support import README_BLOCKS, README_OUTPUT, README_TEST, ROOT

# pip compiles twice. Unoptimised, and with the checkout's settings, it reuses the dependencies of `make python`.
BUILD = {
    "CARGO_TARGET_DIR": os.environ.get("CARGO_TARGET_DIR", str(ROOT / "target")),
    "MATURIN_PEP517_ARGS": f"--profile dev --config {ROOT}/.cargo/config.toml",
}


@pytest.mark.parametrize("source", ["*.whl", "*.tar.gz", "git"])
def test_an_installation_runs_the_example_and_has_the_fixture(server, tmp_path, source):
    def run(*command, **variables):
        variables = os.environ | server.variables | {"PYTHONPATH": ""} | variables
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)

    if source == "git":
        requirement = f"git+file://{ROOT}#subdirectory=client/python"
    else:
        [requirement] = Path(os.environ["WHEELS"]).glob(source)
    run(sys.executable, "-m", "venv", "venv")
    run("venv/bin/pip", "install", "--disable-pip-version-check", requirement, f"pytest=={pytest.__version__}", **BUILD)

    server.command("delete", "--prefix", "app/")
    assert run("venv/bin/python", "-c", README_BLOCKS[0]) == README_OUTPUT

    (tmp_path / "test_readme.py").write_text(README_TEST)
    assert "1 passed" in run("venv/bin/pytest", "test_readme.py", MOKV_BINARY=os.environ["MOKV"])
    assert all(any(tmp_path.glob(f"venv/lib/*/site-packages/mokv/{name}")) for name in ("py.typed", "_native.pyi"))
