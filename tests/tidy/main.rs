//! Checks the rules of the source tree: the imports of each module, the names that it may not use,
//! and the size of files and functions.
//!
//! ARCHITECTURE.md explains the layers.

mod naming;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use source::{
    Source, collect_files, first_word, functions, has_code, in_crate, modules_named, names, root,
};

/// The most lines of code in a file, without blank lines, comments and its tests.
const MAX_FILE_LINES: usize = 500;
/// The most lines of code in a function, with its signature, but without blank lines and comments.
const MAX_FUNCTION_LINES: usize = 70;
/// The most files with methods of `Replica`. They only connect its parts.
const MAX_REPLICA_FILES: usize = 12;

/// The modules of the crate that the files below a path may import. Imports point down only.
const LAYERS: &[(&str, &[&str])] = &[
    ("src/types", &["types", "proto"]),
    ("src/aligned.rs", &[]),
    ("src/prng.rs", &[]),
    ("src/proto", &[]),
    ("src/text.rs", &[]),
    ("src/escape.rs", &[]),
    ("src/duration.rs", &[]),
    ("src/raft", &["raft", "types", "prng"]),
    ("src/gossip", &["gossip", "types", "prng"]),
    ("src/storage", &["storage", "types", "proto", "prng", "aligned"]),
    ("src/store", &["store", "types", "proto"]),
    ("src/replica", &["replica", "store", "storage", "raft", "gossip", "types", "proto", "prng"]),
    ("src/backup", &["backup", "store", "storage", "types", "proto", "prng"]),
    (
        "src/service",
        &[
            "service", "backup", "replica", "store", "storage", "raft", "types", "proto",
            "duration", "escape",
        ],
    ),
    (
        "sim/src",
        &[
            "service", "backup", "replica", "store", "storage", "raft", "gossip", "types", "proto",
            "prng",
        ],
    ),
    ("sim/checker/src", &["types", "prng"]),
    ("src/runtime", &["runtime", "aligned"]),
    ("src/rpc", &["rpc", "text", "runtime", "service", "types", "proto", "prng"]),
    (
        "src/server",
        &[
            "server", "rpc", "runtime", "service", "replica", "store", "storage", "raft", "gossip",
            "types", "proto", "escape", "backup",
        ],
    ),
    ("src/cli", &["cli", "text", "escape", "duration", "server", "backup"]),
];

/// The folders whose files use the types in their `mod.rs`, which in turn uses those files. They
/// are exempt from the check for import circles.
const SPLIT_MODULES: &[&str] = &[
    "src/cli/commands/export/",
    "src/cli/commands/export/format/",
    "src/cli/commands/export/import/",
    "src/cli/commands/snapshot/",
    "src/replica/apply/",
    "src/replica/capacity/",
    "src/replica/config/",
    "src/replica/disk/",
    "src/replica/node/",
    "src/replica/peers/",
    "src/replica/requests/",
    "src/rpc/client_port/calls/",
    "src/server/backup/",
    "src/server/preflight/",
    "src/service/dispatch/",
    "src/service/error/",
    "src/service/handlers/watch/",
];

/// The paths of pure state machines: inputs and `now` go in, actions come out.
const PURE: &[&str] = &[
    "src/types",
    "src/aligned.rs",
    "src/prng.rs",
    "src/raft",
    "src/gossip",
    "src/storage",
    "src/store",
    "src/replica",
    "src/backup",
    "src/service",
    "src/cli/commands/mirror/machine",
    "sim/src",
    "sim/checker/src",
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
        names: &["std::time", "Instant", "SystemTime", "Timestamp::now", "ZonedDateTime::now"],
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
        // Like the allocator, it decides only addresses.
        except: &["src/store/memory/slab_pool.rs"],
        why: "a pure module is one machine driven by one caller",
    },
    Ban {
        names: &["std::env", "println", "eprintln", "async", "await"],
        within: PURE,
        except: &[],
        why: "a pure module neither reads its surroundings nor waits",
    },
    Ban {
        names: &["File::create", "create_dir", "create_dir_all", "DirBuilder"],
        within: &["src/server", "src/cli/archive"],
        except: &[],
        why: "other users must not read the data; use `runtime::private`",
    },
    Ban {
        names: &["tamper_with_store"],
        within: &["src"],
        except: &["src/replica/node/status.rs"],
        why: "only the log changes the store; read it through `Replica::reader`",
    },
    Ban {
        names: &["parse_duration", "parse_unsigned_duration", "SpanParser"],
        within: &["src"],
        except: &[],
        why: "all durations have the same spellings; use `duration::parse`",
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
            "src/rpc/client_port",
            "src/rpc/lookup.rs",
            "src/runtime",
            "src/server/auth.rs",
            "src/server/data_dir/announcer.rs",
            "src/server/executor/mesh.rs",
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
            "src/rpc/client_port/grpc",
            "src/rpc/client_port/json",
            "src/service",
            "src/replica/message/mod.rs",
            "src/types",
            "src/storage/snapshot",
            "src/backup/etcd",
            "src/backup/archive/events.rs",
            "src/backup/archive/segment.rs",
        ],
        why: "only the log, snapshots, archives, peer messages, the service and its transports encode messages",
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
        except: &[
            "src/rpc/client_port/http2",
            "src/rpc/client_port/startup_gate.rs",
            "src/rpc/client_port/mod.rs",
            "src/server/settings.rs",
        ],
        why: "HTTP stays at the edge",
    },
    Ban {
        names: &["rpc::client", "rpc::peer", "rpc::stream"],
        within: &["src/rpc/tls"],
        except: &[],
        why: "TLS knows no protocol",
    },
    Ban {
        names: &["tamper"],
        within: &["src"],
        except: &["src/service/dispatch/replica.rs"],
        why: "only the service changes its replica",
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
fn the_parts_of_a_module_import_each_other_in_no_circle() {
    let sources = Source::all();
    let checked = [
        "src/backup/archive",
        "src/cli",
        "src/gossip",
        "src/replica",
        "src/rpc",
        "src/server",
        "src/service",
    ];
    let is_checked = |it: &&Source| !it.is_test && checked.iter().any(|path| it.is_within(path));
    let directories = sources
        .iter()
        .filter(is_checked)
        .filter_map(|it| it.path.strip_suffix("mod.rs"))
        .filter(|directory| !SPLIT_MODULES.contains(directory));
    // A folder of the simulator spreads one type over several files, so only its top level is
    // checked.
    for directory in directories.chain(["client/src/", "sim/src/", "sim/checker/src/"]) {
        let prefix = in_crate(directory).replace('/', "::");
        let mut parts: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for source in &sources {
            let Some(part) = source.path.strip_prefix(directory).map(first_word) else { continue };
            let code = source.with_absolute_paths();
            let imports = modules_named(&prefix, &code).map(|(_, it)| it.to_owned());
            parts
                .entry(part)
                .or_default()
                .extend(imports.filter(|it| !it.is_empty() && it != part));
        }
        if directory == "sim/src/" {
            // The simulator re-exports these modules of `mokv-checker`, which cannot import it.
            parts.extend(["checker", "history"].map(|part| (part, BTreeSet::new())));
        }
        // Removes the parts that import only removed ones. An import through `mod.rs` remains.
        let mut removed = BTreeSet::new();
        while let Some((&leaf, _)) = parts.iter().find(|(_, imports)| imports.is_subset(&removed)) {
            parts.remove(leaf);
            removed.insert(leaf.to_owned());
        }
        assert!(parts.is_empty(), "{directory} has a circle among: {parts:?}");
    }
}

#[test]
fn only_the_node_implements_the_replica() {
    let mut implementing = Vec::new();
    let mut faults = Vec::new();
    for source in Source::all().iter().filter(|source| source.is_within("src")) {
        let implements = |line: &str| line.starts_with("impl") && names(line, "Replica");
        let Some((number, _)) = source.code_lines().find(|(_, line)| implements(line)) else {
            continue;
        };
        if !source.is_within("src/replica/node") {
            faults.push(source.fault(number, "implements `Replica` outside `replica/node`"));
        }
        implementing.push(source.path.clone());
    }
    assert_none(&faults);
    assert!(
        (1..=MAX_REPLICA_FILES).contains(&implementing.len()),
        "more than {MAX_REPLICA_FILES} files implement `Replica`; put logic into a part: {implementing:?}"
    );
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
fn messages_quote_inputs_and_build_commands_in_one_way() {
    // The rest of a text that begins with `mokv `, as in "`mokv undo --to {revision}`".
    let is_built = |rest: &str| {
        let end = rest.find(['`', '"', ':', '{']).unwrap_or(0);
        rest[end..].starts_with('{') && !rest[end..].starts_with("{{")
    };
    let is_held =
        |source: &&Source| source.is_within("src/cli") && source.path != "src/cli/quoting.rs";

    let mut faults = Vec::new();
    for source in Source::all().iter().filter(is_held) {
        for (number, line) in source.code_lines() {
            if [":?}", ".display()", "escape_debug"].iter().any(|way| line.contains(way)) {
                faults.push(source.fault(
                    number,
                    "an input may be long, or have controls; use `quote` or `shown`",
                ));
            }
            let starts = ["`mokv ", "\"mokv ", "`etcdctl "];
            let mut rests = starts.iter().flat_map(|start| line.split(start).skip(1));
            if rests.any(is_built) || names(line, "try_quote") {
                faults.push(
                    source.fault(number, "a command needs its cluster and quotes; use `Advice`"),
                );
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
    let checkout = &*format!("{}/", root().display());
    let mut prefixes = vec![concat!("/ho", "me/"), concat!("/ro", "ot/"), concat!("/Us", "ers/")];
    // A checkout directly below `/` is not searched for, because its name is a part of other paths.
    prefixes.extend(Some(checkout).filter(|checkout| checkout.matches('/').count() > 2));
    let mut faults = Vec::new();
    for source in Source::all() {
        for (number, line) in source.lines() {
            for prefix in prefixes.iter().filter(|prefix| line.contains(**prefix)) {
                faults.push(
                    source.fault(number, &format!("names `{prefix}`, which is not everywhere")),
                );
            }
        }
    }
    assert_none(&faults);
}

/// A comment may leave out the first folders of a path, as in `node/status.rs`.
#[test]
fn the_files_that_comments_name_exist() {
    let mut files = Vec::new();
    collect_files(root(), &mut files);
    let is_separator = |c: char| !c.is_alphanumeric() && !"_-./:".contains(c);
    let is_checked = |word: &&str| {
        let kinds = ["rs", "md", "proto", "py", "toml"];
        let is_file = word.rsplit_once('.').is_some_and(|(_, kind)| kinds.contains(&kind));
        is_file && !word.contains("://") && !word.starts_with("target/")
    };

    let mut count = 0;
    let mut faults = Vec::new();
    for source in Source::all() {
        for (number, comment) in source.comments() {
            let words = comment.split(is_separator).map(|word| word.trim_matches(['.', '/', ':']));
            for path in words.filter(is_checked) {
                count += 1;
                if !files.iter().any(|file| file.ends_with(path)) {
                    faults.push(source.fault(number, &format!("names `{path}`, which is no file")));
                }
            }
        }
    }
    assert!(count > 50, "the paths are found");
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
        let lines = source.code_lines().filter(|(_, line)| has_code(line)).count();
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
                        "`{}` has {} lines of code, more than {MAX_FUNCTION_LINES}: name its parts",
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
            "add src/{name} to LAYERS in tests/tidy/main.rs"
        );
    }
}

fn assert_none(faults: &[String]) {
    assert!(faults.is_empty(), "\n{}\n{} faults\n", faults.join("\n"), faults.len());
}

/// Returns the module of a path in [`LAYERS`].
fn module_of(path: &str) -> &str {
    path.trim_start_matches("src/").trim_end_matches(".rs")
}
