"""packaging/build: the steps of profile-guided optimisation, and the build without it. The commands
are stand-ins: `make install-test` builds and runs the release itself."""

import subprocess
from typing import ClassVar

from stand_ins import STAND_IN, ScriptTest

TARGET = "x86_64-unknown-linux-gnu"

# The binary contains the flags of its build. The program that CRASHES names fails.
CARGO = f"""
write() {{
    local program=$CARGO_TARGET_DIR/dist-build/$1
    mkdir -p "${{program%/*}}"
    printf '#!/usr/bin/env bash\\n[[ ${{0##*/}} != "$CRASHES" ]] # %s\\n' "${{CARGO_ENCODED_RUSTFLAGS//$'\\x1f'/|}}" >"$program"
    chmod +x "$program"
}}
if [[ $* == *check-static* ]]; then
    write check-static/{TARGET}/debug/check-static
elif [[ $1 == build ]]; then
    write {TARGET}/dist/mokv
else
    echo "trained $(sed -n 2p "$MOKV_BINARY")" >>"$CALLS"
    mkdir -p "${{LLVM_PROFILE_FILE%/*}}"
    : >"${{LLVM_PROFILE_FILE/\\%p/$$}}"
fi
"""


class ReleaseBuild(ScriptTest):
    script = "packaging/build"
    system = ("chmod", "cp", "dirname", "mkdir", "realpath", "rm", "sed")
    stand_ins: ClassVar[dict[str, str]] = {
        "cargo": CARGO,
        "llvm-profdata": 'echo "LLVM version 22.1.0"',
        "rustc": 'if [[ $1 == -vV ]]; then echo "LLVM version: 22.1.2"; else echo "$HOME/rust"; fi',
        "uname": "echo x86_64",
    }

    def build(self, fails: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        home = self.bin.parent
        self.binary = home / "mokv"
        self.profiles = home / "with space/dist-build/profiles"
        return self.run_script(
            str(self.binary), fails=fails, HOME=str(home), CARGO_TARGET_DIR=str(home / "with space"), **variables
        )

    def calls_of(self, start: str) -> list[str]:
        return [call for call in self.made_calls() if call.startswith(start)]

    def assert_built_without_a_profile(self) -> None:
        [_check, call] = self.calls_of("cargo")
        self.assertIn(f"cargo build --profile dist --locked --target {TARGET} ", call)
        self.assertIn("+crt-static", self.binary.read_text())
        self.assertNotIn("-Cprofile", self.binary.read_text())

    def test_the_binary_is_built_with_the_profile_of_an_instrumented_one(self) -> None:
        self.assert_done(self.build())
        [trained] = self.calls_of("trained")
        self.assertIn(f"|-Cprofile-generate={self.profiles}", trained)
        self.assertIn("+crt-static", self.binary.read_text())
        self.assertIn(f"|-Cprofile-use={self.profiles}/mokv.profdata\n", self.binary.read_text())

    def test_the_profiles_of_an_earlier_build_are_not_merged(self) -> None:
        for _ in range(2):
            self.assert_done(self.build())
        [merge] = self.calls_of("llvm-profdata merge --output")
        self.assertEqual(merge.count(".profraw"), 1)

    def test_the_tool_of_rustup_is_found(self) -> None:
        tools = self.bin.parent / f"rust/lib/rustlib/{TARGET}/bin"
        tools.mkdir(parents=True)
        (self.bin / "llvm-profdata").rename(tools / "llvm-profdata")
        self.assert_done(self.build())
        self.assertIn("-Cprofile-use", self.binary.read_text())

    def test_without_the_tool_of_rustcs_llvm_it_fails(self) -> None:
        tool = self.bin / "llvm-profdata"
        for change in (lambda: tool.write_text(STAND_IN + 'echo "LLVM version 14.0.6"'), tool.unlink):
            change()
            done = self.build()
            self.assertNotEqual(done.returncode, 0)
            self.assertIn("llvm-profdata 22 is missing", done.stderr)
            self.assertFalse(self.binary.exists())

    def test_it_can_be_turned_off(self) -> None:
        self.assert_done(self.build(PGO="off"))
        self.assert_built_without_a_profile()

    def test_a_compiler_whose_static_programs_crash_is_named_before_the_long_build(self) -> None:
        self.assert_fails(self.build(CRASHES="check-static"), "links static programs that crash", "specs")
        self.assertEqual(self.calls_of("cargo build --profile"), [])

    def test_a_binary_that_crashes_is_not_delivered(self) -> None:
        self.assert_fails(self.build(CRASHES="mokv", PGO="off"), "mokv does not run")
        self.assertFalse(self.binary.exists())

    def test_a_failed_training_leaves_no_binary(self) -> None:
        self.assertEqual(self.build(fails="cargo run").returncode, 1)
        self.assertFalse(self.binary.exists())
