"""deploy/docker/build: what it says when something is missing, and what it asks of cargo. The commands
are stand-ins, and the build ends before docker's: tests/deploy/containers builds and runs the image itself."""

import shutil

from stand_ins import ROOT, ScriptTest

CROSS_COMPILER = "aarch64-linux-gnu-gcc"

# The program that CRASHES names fails.
CARGO = """
[[ $1 == build ]] || exit 1
[[ $* =~ --target\\ ([^ ]+)\\ --target-dir\\ ([^ ]+) ]]
program=${BASH_REMATCH[2]}/${BASH_REMATCH[1]}/release/mokv
[[ $* != *check-static* ]] || program=${program%/release/*}/debug/check-static
echo "linker ${CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER:-}, $RUSTFLAGS" >>"$CALLS"
printf '%s\\n' '#!/usr/bin/env bash' '[[ ${0##*/} != "$CRASHES" ]]' | install -D /dev/stdin "$program"
"""


class Image(ScriptTest):
    system = ("dirname", "install", "mkdir", "python3", "rm", "sed")
    stand_ins = {
        "cargo": CARGO,
        "cc": "",
        CROSS_COMPILER: "",
        "docker": "",
        "git": "",
        "rustc": "echo /",
        "uname": "echo x86_64",
    }

    def setUp(self):
        super().setUp()
        # The script writes below the root of its checkout.
        checkout = self.bin.parent / "checkout"
        for file in ("deploy/docker/build", "deploy/docker/image.sh", "packaging/check-static", "tests/tools/script.sh"):
            (checkout / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, checkout / file)
        self.script = checkout / "deploy/docker/build"

    def build(self, **variables):
        return self.run_script(HOME="/home/user", **variables)

    def has_called(self, start):
        return any(call.startswith(start) for call in self.made_calls())

    def test_a_tool_that_is_missing_is_named_with_where_it_comes_from(self):
        sources = {
            "cargo": "https://rustup.rs",
            "cc": "build-essential",
            "docker": "https://docs.docker.com/engine/install",
            "git": "Debian package git",
            "python3": "Debian package python3",
        }
        self.assert_names_what_is_missing(sources)

    def test_another_architecture_needs_a_compiler_for_it(self):
        packages = "gcc-aarch64-linux-gnu and libc6-dev-arm64-cross"
        self.assert_names_what_is_missing({CROSS_COMPILER: packages}, ARCH="arm64")

    def test_another_architecture_needs_rusts_library_for_it(self):
        (self.bin / "rustc").write_text("#!/usr/bin/env bash\necho /no-such-directory\n")
        self.assert_fails(self.run_script(ARCH="arm64"), "rustup target add aarch64-unknown-linux-gnu")

    def test_an_architecture_that_is_not_known_is_refused(self):
        self.assert_fails(self.run_script(ARCH="riscv64"), "ARCH=riscv64 is not known: give amd64 or arm64")

    def test_a_daemon_that_does_not_answer_is_told_before_the_long_build(self):
        done = self.run_script(fails="docker version")
        self.assert_fails(done, "the Docker daemon does not answer: start it")
        self.assertFalse(self.has_called("cargo"))

    def test_a_compiler_whose_static_programs_crash_is_named_before_the_long_build(self):
        self.assert_fails(self.build(CRASHES="check-static"), "links static programs that crash", "specs")
        self.assertFalse(self.has_called("cargo build --release"))

    def test_a_binary_that_crashes_gets_no_image(self):
        self.assert_fails(self.build(CRASHES="mokv"), "mokv does not run")
        self.assertFalse(self.has_called("cargo pkgid"))

    def test_no_program_of_another_architecture_is_run(self):
        for program in ("check-static", "mokv"):
            with self.subTest(program):
                self.build(ARCH="arm64", CRASHES=program)
                self.assertTrue(self.has_called("cargo pkgid"))

    def test_the_binary_is_static_and_for_the_architecture_asked_for(self):
        for arch, target, linker in (
            ("amd64", "x86_64-unknown-linux-gnu", ""),
            ("arm64", "aarch64-unknown-linux-gnu", CROSS_COMPILER),
        ):
            with self.subTest(arch):
                self.build(ARCH=arch)
                call, environment, next_step = self.made_calls()[-3:]
                self.assertTrue(next_step.startswith("cargo pkgid"))
                self.assertIn(f"cargo build --release --locked --target {target} ", call)
                self.assertTrue(environment.startswith(f"linker {linker}, -C target-feature=+crt-static "))
