//! Checks the rules of the source tree: the imports of each module, the names that it may not use,
//! and the size of files and functions.
//!
//! The sources are read as text after rustfmt: a function ends at the brace that has its
//! indentation. ARCHITECTURE.md explains the layers.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The most lines of code in a file, without blank lines, comments and its tests.
const MAX_FILE_LINES: usize = 500;
/// The most lines a function may have, its signature included.
const MAX_FUNCTION_LINES: usize = 70;

/// The modules of the crate that the files below a path may import. Imports point down only.
const LAYERS: &[(&str, &[&str])] = &[
    ("src/types", &["types", "proto"]),
    ("src/prng.rs", &[]),
    ("src/proto.rs", &[]),
    ("src/text.rs", &[]),
    ("src/raft", &["raft", "types", "prng"]),
    ("src/gossip", &["gossip", "types", "prng"]),
    ("src/storage", &["storage", "types", "proto", "prng"]),
    ("src/store", &["store", "types", "proto"]),
    ("src/replica", &["replica", "store", "storage", "raft", "gossip", "types", "proto", "prng"]),
    ("src/service", &["service", "replica", "store", "storage", "raft", "types", "proto"]),
    (
        "sim/src",
        &["service", "replica", "store", "storage", "raft", "gossip", "types", "proto", "prng"],
    ),
    ("src/runtime", &["runtime"]),
    (
        "src/rpc",
        &[
            "rpc", "text", "runtime", "service", "replica", "store", "raft", "gossip", "types",
            "proto", "prng",
        ],
    ),
    (
        "src/server",
        &[
            "server", "rpc", "runtime", "service", "replica", "store", "storage", "raft", "gossip",
            "types", "proto",
        ],
    ),
    ("src/cli", &["cli", "text", "server"]),
];

/// The paths of pure state machines: inputs and `now` go in, actions come out.
const PURE: &[&str] = &[
    "src/types",
    "src/prng.rs",
    "src/raft",
    "src/gossip",
    "src/storage",
    "src/store",
    "src/replica",
    "src/service",
    "sim/src",
];

/// Names that may not appear in the code of some paths. Comments and tests may have them.
struct Ban {
    names: &'static [&'static str],
    /// The paths to which the ban applies.
    within: &'static [&'static str],
    /// The exceptions below these paths.
    except: &'static [&'static str],
    why: &'static str,
}

const BANS: &[Ban] = &[
    Ban {
        names: &["std::time", "Instant", "SystemTime"],
        within: PURE,
        except: &[],
        why: "a pure module has no clock; time comes in as `now_ms`",
    },
    Ban {
        names: &["rand", "getrandom", "RandomState"],
        within: PURE,
        except: &[],
        why: "a pure module is repeatable; take numbers from the seeded `Prng`",
    },
    Ban {
        names: &["HashMap", "HashSet"],
        within: PURE,
        except: &[],
        why: "hash order differs from run to run; use BTreeMap or a sorted Vec",
    },
    Ban {
        names: &["std::fs", "File", "TcpStream", "TcpListener", "UdpSocket", "ToSocketAddrs"],
        within: PURE,
        except: &[],
        why: "a pure module does no I/O; effects go out as values",
    },
    Ban {
        names: &["std::thread", "Mutex", "RwLock", "Condvar", "thread_local", "std::process"],
        within: PURE,
        except: &[],
        why: "a pure module is one machine driven by one caller",
    },
    Ban {
        names: &["std::env", "println", "eprintln", "async", "await"],
        within: PURE,
        except: &[],
        why: "a pure module neither reads its surroundings nor waits",
    },
    Ban {
        names: &["glommio"],
        within: &["src", "client/src"],
        except: &["src/runtime", "src/server/settings.rs"],
        why: "`runtime` hides its back ends",
    },
    Ban {
        names: &["tokio"],
        within: &["src"],
        except: &[
            "src/rpc/grpc",
            "src/rpc/http",
            "src/rpc/lookup.rs",
            "src/runtime",
            "src/server/auth.rs",
            "src/server/mesh.rs",
            "src/server/metrics/endpoint.rs",
            "src/cli",
        ],
        why: "the server runs on `runtime`; only HTTP's traits, channels, the metrics \
              endpoint and the command line use tokio",
    },
    Ban {
        names: &["prost"],
        within: &["src"],
        except: &[
            "src/rpc/grpc",
            "src/rpc/http",
            "src/service",
            "src/replica/message.rs",
            "src/types",
            "src/storage/snapshot",
            "src/server/backup/etcd",
        ],
        why: "only the log, snapshots, peer messages, the service and its transports encode messages",
    },
    Ban {
        names: &["etcdserverpb", "proto::api", "proto::mokv", "proto::grpc"],
        within: &["src/rpc", "src/server"],
        except: &[],
        why: "only the service knows the messages of a method",
    },
    Ban {
        names: &["h2"],
        within: &["src"],
        except: &["src/rpc/grpc"],
        why: "HTTP stays at the edge",
    },
    Ban {
        names: &["Mind", "LogLane", "Told", "Post", "Desk", "Hands", "Envelope", "Ticket"],
        within: &["src", "sim", "client"],
        except: &[],
        why: "names of parts that are gone; say what the new part does",
    },
    Ban {
        names: &["mokv_client", "clap"],
        within: &["src"],
        except: &["src/cli", "src/main.rs"],
        why: "only a command line is a client or reads arguments",
    },
];

#[test]
fn imports_point_down() {
    let mut faults = Vec::new();
    for source in Source::all() {
        let Some((_, allowed)) = LAYERS.iter().find(|(path, _)| source.is_within(path)) else {
            continue;
        };
        let code = source.code();
        let product = if source.is_within("src") { "crate::" } else { "mokv::" };
        for (number, module) in modules_named(product, &code) {
            let is_module = LAYERS.iter().any(|(path, _)| module_of(path) == module);
            if is_module && !allowed.contains(&module) {
                let may = allowed.join(", ");
                let what = format!("imports `{module}`; this module may import only: {may}");
                faults.push(source.fault(number, &what));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn the_files_of_the_service_and_of_grpc_import_each_other_in_no_circle() {
    for directory in ["src/service", "src/rpc/grpc", "src/rpc/http"] {
        let mut files: Vec<(String, Vec<String>)> = Vec::new();
        for source in Source::all().iter().filter(|source| source.is_within(directory)) {
            let name = Path::new(&source.path).file_stem().expect("a file").display().to_string();
            let code = source.code();
            let imports = modules_named("super::", &code)
                .map(|(_, it)| it.to_owned())
                .filter(|it| !it.is_empty());
            files.push((name, imports.collect()));
        }
        assert!(files.iter().any(|(_, imports)| !imports.is_empty()));
        // Removes the files that import only removed ones. An import through `mod.rs` remains.
        let mut removed = BTreeSet::new();
        while let Some(leaf) =
            files.iter().position(|(_, imports)| imports.iter().all(|it| removed.contains(it)))
        {
            removed.insert(files.swap_remove(leaf).0);
        }
        assert!(files.is_empty(), "{directory} has a circle among: {files:?}");
    }
}

#[test]
fn no_module_names_what_it_must_not_know() {
    let mut faults = Vec::new();
    for source in Source::all() {
        for ban in BANS {
            let held = ban.within.iter().any(|path| source.is_within(path))
                && !ban.except.iter().any(|path| source.is_within(path));
            if !held {
                continue;
            }
            for (number, line) in source.code_lines() {
                for name in ban.names.iter().filter(|name| names(line, name)) {
                    faults.push(source.fault(number, &format!("names `{name}`: {}", ban.why)));
                }
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn nothing_is_left_half_done() {
    // Each is split in two, so that the test does not find this file.
    let marks = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
        concat!("todo", "!("),
        concat!("unimple", "mented!("),
        concat!("db", "g!("),
    ];
    let mut faults = Vec::new();
    for source in Source::all() {
        for (number, line) in source.lines() {
            for mark in marks.iter().filter(|mark| line.contains(**mark)) {
                faults.push(
                    source.fault(number, &format!("has `{mark}`: finish it, or open an issue")),
                );
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn no_file_names_a_path_of_one_machine() {
    let checkout = concat!(env!("CARGO_MANIFEST_DIR"), "/");
    let mut homes = vec![concat!("/ho", "me/"), concat!("/ro", "ot/"), concat!("/Us", "ers/")];
    // A checkout directly below `/` is not searched for, because its name is a part of other paths.
    homes.extend(Some(checkout).filter(|checkout| checkout.matches('/').count() > 2));
    let mut faults = Vec::new();
    for source in Source::all() {
        for (number, line) in source.lines() {
            for home in homes.iter().filter(|home| line.contains(**home)) {
                faults.push(
                    source.fault(number, &format!("names `{home}`, which is not everywhere")),
                );
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn every_file_says_what_it_is() {
    let silent = Source::all().into_iter().filter(|source| !source.text.starts_with("//!"));
    let faults: Vec<_> =
        silent.map(|source| source.fault(1, "does not begin with a module doc (`//!`)")).collect();
    assert_none(&faults);
}

#[test]
fn files_have_one_purpose() {
    let mut faults = Vec::new();
    for source in Source::all() {
        let lines = source.code_lines().filter(|(_, line)| !line.trim().is_empty()).count();
        if lines > MAX_FILE_LINES {
            faults.push(source.fault(
                1,
                &format!(
                    "has {lines} lines of code, more than {MAX_FILE_LINES}: split it by purpose"
                ),
            ));
        }
    }
    assert_none(&faults);
}

#[test]
fn functions_do_one_thing() {
    let mut faults = Vec::new();
    for source in Source::all() {
        for function in functions(&source.text) {
            if function.lines > MAX_FUNCTION_LINES {
                faults.push(source.fault(
                    function.line,
                    &format!(
                        "`{}` has {} lines, more than {MAX_FUNCTION_LINES}: name its parts",
                        function.name, function.lines
                    ),
                ));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn the_rules_cover_every_module() {
    let covered: BTreeSet<&str> = LAYERS.iter().map(|(path, _)| module_of(path)).collect();
    for entry in fs::read_dir(root().join("src")).expect("src/ can be listed") {
        let path = entry.expect("src/ can be listed").path();
        let name = path.file_stem().expect("an entry has a name").to_string_lossy().into_owned();
        // The console is a web page.
        let is_module = !["lib", "main", "console"].contains(&&*name);
        assert!(
            !is_module || covered.contains(&*name),
            "add src/{name} to LAYERS in tests/tidy.rs"
        );
    }
}

/// Returns the root of the checkout.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn assert_none(faults: &[String]) {
    assert!(faults.is_empty(), "\n{}\n{} faults\n", faults.join("\n"), faults.len());
}

/// A Rust file of the project.
struct Source {
    /// The path from the root of the checkout, with forward slashes.
    path: String,
    text: String,
    /// Whether it is compiled for tests only.
    is_test: bool,
}

impl Source {
    /// Returns all Rust files of the project, sorted by path.
    fn all() -> Vec<Source> {
        let (root, mut paths) = (root(), Vec::new());
        for top in ["src", "client", "sim", "tests", "benches", "build.rs"] {
            collect_rust_files(&root.join(top), &mut paths);
        }
        paths.sort();
        let mut sources: Vec<_> = paths.iter().map(|path| Source::read(root, path)).collect();
        let test_modules: Vec<_> = sources.iter().flat_map(Source::test_modules).collect();
        for source in &mut sources {
            source.is_test = test_modules.iter().any(|module| source.is_within(module));
        }
        sources
    }

    fn read(root: &Path, path: &Path) -> Source {
        let text = fs::read_to_string(path)
            .unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()));
        let path = path.strip_prefix(root).expect("it was found below the root");
        Source { path: path.to_string_lossy().replace('\\', "/"), text, is_test: false }
    }

    /// Returns whether the file is `path`, or is in the module `path`.
    fn is_within(&self, path: &str) -> bool {
        match self.path.strip_prefix(path) {
            Some(rest) => rest.is_empty() || rest == ".rs" || rest.starts_with('/'),
            None => false,
        }
    }

    fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        (1..).zip(self.text.lines())
    }

    /// Returns the numbered lines up to the tests, without comments.
    fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let end = if self.is_test { 0 } else { first_test_line(&self.text) };
        self.lines().take(end).map(|(number, line)| (number, without_comment(line)))
    }

    /// Returns [`Self::code_lines`] as one text with the same line numbers.
    fn code(&self) -> String {
        self.code_lines().flat_map(|(_, line)| [line, "\n"]).collect()
    }

    /// Returns the paths of the modules that the file declares for tests only.
    fn test_modules(&self) -> Vec<String> {
        let stem = self.path.trim_end_matches(".rs");
        let is_root = ["mod", "lib", "main"].iter().any(|name| stem.ends_with(&format!("/{name}")));
        let directory = if is_root { stem.rsplit_once('/').map_or("", |(up, _)| up) } else { stem };
        let lines: Vec<&str> = self.text.lines().collect();
        let declared = lines.windows(2).filter(|pair| pair[0].trim() == "#[cfg(test)]");
        let names = declared.filter_map(|pair| {
            pair[1].trim().strip_suffix(';')?.split_once("mod ").map(|(_, name)| name)
        });
        names.map(|name| format!("{directory}/{name}")).collect()
    }

    fn fault(&self, line: usize, what: &str) -> String {
        format!("{}:{line}: {what}", self.path)
    }
}

fn collect_rust_files(path: &Path, found: &mut Vec<PathBuf>) {
    if path.is_file() {
        if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path.to_owned());
        }
        return;
    }
    let Ok(entries) = fs::read_dir(path) else { return };
    for entry in entries {
        let path = entry.expect("a directory of the checkout can be listed").path();
        if path.file_name().is_some_and(|name| name != "target" && name != "node_modules") {
            collect_rust_files(&path, found);
        }
    }
}

/// Returns the number of lines before the `mod tests` of a file.
fn first_test_line(text: &str) -> usize {
    let lines: Vec<&str> = text.lines().collect();
    let starts = |pair: &[&str]| pair[0] == "#[cfg(test)]" && pair[1].ends_with("{");
    lines.windows(2).position(starts).unwrap_or(lines.len())
}

/// Returns the part of a line before a `//` that is not in a string.
fn without_comment(line: &str) -> &str {
    let comment = line.match_indices("//").map(|(at, _)| at);
    let outside = comment.into_iter().find(|at| line[..*at].matches('"').count().is_multiple_of(2));
    outside.map_or(line, |at| &line[..at])
}

/// Returns whether `line` has `name` as a whole word or path.
fn names(line: &str, name: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(name).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + name.len()..].chars().next();
        !before.is_some_and(is_word) && !after.is_some_and(is_word)
    })
}

/// Returns the modules that follow `start`, the name of the crate, each with its line number. For a
/// group in braces, returns each member.
fn modules_named<'a>(start: &'a str, code: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    code.match_indices(start).flat_map(move |(at, _)| {
        let line = code[..at].matches('\n').count() + 1;
        let rest = &code[at + start.len()..];
        let modules = match rest.strip_prefix('{') {
            Some(group) => group_members(group),
            None => vec![first_word(rest)],
        };
        modules.into_iter().map(move |module| (line, module))
    })
}

/// Returns the first words of the members of `a, b::c, d::{e, f}}`.
fn group_members(group: &str) -> Vec<&str> {
    let (mut members, mut depth, mut start) = (Vec::new(), 0, 0);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if (c == ',' && depth == 0) || depth < 0 {
            members.push(first_word(group[start..at].trim_start()));
            start = at + 1;
        }
        if depth < 0 {
            break;
        }
    }
    members
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or("")
}

/// Returns the module of a path in [`LAYERS`].
fn module_of(path: &str) -> &str {
    path.trim_start_matches("src/").trim_end_matches(".rs")
}

/// The position and length of a function.
#[derive(Debug, PartialEq, Eq)]
struct Function<'a> {
    name: &'a str,
    line: usize,
    lines: usize,
}

/// Returns the functions of a file that rustfmt has formatted.
fn functions(text: &str) -> Vec<Function<'_>> {
    let lines: Vec<&str> = text.lines().collect();
    let mut found = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let Some(name) = function_name(line) else { continue };
        let indentation = &line[..line.len() - line.trim_start().len()];
        let ends = |line: &str| {
            line.strip_prefix(indentation)
                .is_some_and(|rest| rest == "}" || (rest.starts_with(')') && rest.ends_with(';')))
        };
        let on_one_line = line.ends_with('}') || line.ends_with(';');
        let length = if on_one_line {
            1
        } else {
            lines[at..].iter().position(|line| ends(line)).map_or(1, |n| n + 1)
        };
        found.push(Function { name, line: at + 1, lines: length });
    }
    found
}

/// Returns the name of the function whose signature begins on this line.
fn function_name(line: &str) -> Option<&str> {
    let (before, after) = line.split_once("fn ")?;
    let modifier = |word: &str| {
        word.starts_with("pub") || ["const", "async", "unsafe", "crate)", "super)"].contains(&word)
    };
    before
        .split_whitespace()
        .all(modifier)
        .then(|| first_word(after))
        .filter(|name| !name.is_empty())
}

#[test]
fn a_name_is_found_only_as_a_whole_word() {
    assert!(names("use std::time::Duration;", "std::time"));
    assert!(names("let t = Instant::now();", "Instant"));
    assert!(!names("let operand = 1;", "rand"));
    assert!(!names("InstantaneousRate", "Instant"));
}

#[test]
fn comments_are_not_code_but_addresses_are() {
    assert_eq!(without_comment("let a = 1; // std::time"), "let a = 1; ");
    assert_eq!(without_comment("let a = \"http://b\";"), "let a = \"http://b\";");
    assert_eq!(without_comment("/// glommio"), "");
}

#[test]
fn grouped_imports_are_taken_apart() {
    let modules = |code| modules_named("crate::", code).collect::<Vec<_>>();
    assert_eq!(modules("use crate::raft::{Log, Term};"), [(1, "raft")]);
    let group = "\nuse crate::{\n    raft::{Log, Term}, types, prng\n};";
    assert_eq!(modules(group), [(2, "raft"), (2, "types"), (2, "prng")]);
}

#[test]
fn functions_are_measured_from_signature_to_brace() {
    let text = "impl A {\n    pub(super) fn long(\n        a: u8,\n    ) -> u8 {\n        f(a);\n        a\n    }\n}\nfn short() {}\n";
    let found = functions(text);
    assert_eq!(found[0], Function { name: "long", line: 2, lines: 6 });
    assert_eq!(found[1], Function { name: "short", line: 9, lines: 1 });
}
