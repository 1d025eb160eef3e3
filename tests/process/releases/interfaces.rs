//! Fails if a released command, flag, variable, JSON field, metric or Helm value is gone.
//!
//! `tests/fixtures/releases/interfaces.txt` lists these interfaces for all releases, one per line.
//! Recording a release only adds lines. The tests describe this build with the same functions that
//! record a release, and the result must contain every line of the file.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::environment::root;
use mokv_test_support::poll::{self, ensure};
use serde_json::Value;

use super::{fixtures, run};

const FILE: &str = "interfaces.txt";
const SCHEMA: &str = "deploy/mokv/values.schema.json";

type Lines = BTreeSet<String>;

#[test]
fn released_commands_flags_and_variables_exist() {
    let mut gone = gone(&["usage", "variable"], &usage(""));
    // A flag that has a replacement may be hidden from the help, as long as the parser still
    // accepts it.
    gone.retain(|line| !line.strip_prefix("usage ").is_some_and(is_accepted));
    assert_eq!(gone, Lines::new());
    assert!(!is_accepted("get --no-such-flag") && !is_accepted("no-such-command"));
}

#[test]
fn released_helm_values_exist() {
    let schema = fs::read_to_string(root().join(SCHEMA)).expect("the chart has a schema");
    assert_eq!(gone(&["helm"], &helm_values(&schema)), Lines::new());
}

#[tokio::test]
async fn released_json_fields_and_metrics_exist() {
    let cluster = Cluster::start(2).await;
    assert_eq!(gone(&["json"], &json_fields(&cluster)), Lines::new());
    poll::until("all released metrics are published", READY_LIMIT, async || {
        let gone = gone(&["metric", "label"], &metrics(&cluster));
        ensure(gone.is_empty(), gone)
    })
    .await;
}

/// Adds the interfaces of a release to the file.
pub(super) async fn record(release: &str) {
    let cluster = Cluster::start(2).await;
    let mut lines = usage("");
    lines.extend(json_fields(&cluster));
    let client = client_of(&cluster, 0);
    poll::until("the calls are counted", READY_LIMIT, async || {
        client.set("k", "v").await.expect("the server takes writes");
        lines.extend(metrics(&cluster));
        ensure(lines.iter().any(|line| line.ends_with("code")), ())
    })
    .await;
    let schema = run(Command::new("git").args(["show", &format!("{release}:{SCHEMA}")]));
    lines.extend(helm_values(&schema));

    lines.extend(released());
    let text: String = lines.into_iter().map(|line| line + "\n").collect();
    fs::write(fixtures().join(FILE), text).expect("the checkout is writable");
}

fn released() -> Lines {
    let text = fs::read_to_string(fixtures().join(FILE)).expect("it is text");
    text.lines().map(str::to_owned).collect()
}

/// Returns the released interfaces of the given `kinds` that are missing from `present`.
fn gone(kinds: &[&str], present: &Lines) -> Lines {
    let mut lines = released();
    for kind in kinds {
        assert!(lines.iter().any(|line| line.starts_with(kind)), "no line has the kind {kind}");
    }

    lines.retain(|line| kinds.iter().any(|kind| line.starts_with(kind)));
    &lines - present
}

/// Returns the flags and variables in the help of a command, and those of its subcommands.
fn usage(command: &str) -> Lines {
    let help = run(Command::new(mokv()).args(command.split_whitespace()).arg("--help"));
    let mut lines = Lines::new();
    for line in help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      -")) {
        let flags = line.split_whitespace().take_while(|word| word.starts_with('-'));
        let flags = flags.filter_map(|flag| flag.split([',', '[', '=']).next());
        lines.extend(flags.map(|flag| format!("usage {command}{flag}")));
    }
    let words = help.split(|it: char| !it.is_ascii_uppercase() && it != '_');
    let variables = words.filter(|word| word.starts_with("MOKV_") && !word.ends_with('_'));
    lines.extend(variables.map(|variable| format!("variable {command}{variable}")));
    let groups = help.split("\n\n").filter_map(|paragraph| paragraph.split_once(":\n"));
    let groups = groups.filter(|(heading, _)| heading.to_lowercase().ends_with("commands"));
    for line in groups.flat_map(|(_, list)| list.lines()).filter(|it| !it.starts_with("   ")) {
        let name = line.split_whitespace().next().expect("the line is not empty");
        let alias = line.split_once("[alias").and_then(|(_, rest)| rest.split([' ', ']']).nth(1));
        lines.extend(alias.into_iter().chain([name]).map(|name| format!("usage {command}{name}")));
        if name != "help" {
            lines.extend(usage(&format!("{command}{name} ")));
        }
    }
    lines.extend(help.contains(" help <COMMAND>").then(|| format!("usage {command}help")));
    lines
}

/// Returns whether the argument parser accepts all `words`. The command does not run.
fn is_accepted(words: &str) -> bool {
    let output = Command::new(mokv()).args(words.split(' ')).args(["--help", "--help"]).output();
    let output = output.expect("mokv can be started");
    output.status.success() || String::from_utf8_lossy(&output.stderr).contains("value is required")
}

/// Returns the path and type of each field that the commands print.
fn json_fields(cluster: &Cluster) -> Lines {
    let node = &cluster.nodes[0];
    let input = cluster.directory().join("transaction");
    fs::write(&input, "\nput t v\nget k\ndel gone\n").expect("the directory is writable");
    let mut lines = Lines::new();
    for args in [
        "set k v",
        "get k",
        "list",
        "txn",
        "delete k",
        "servers",
        "status",
        "check",
        "snapshot save backup",
        "snapshot status backup",
        "doctor --config-file node-0.yaml",
    ] {
        let mut command = Command::new(mokv());
        command.args(args.split(' ')).args(["-o", "json"]).env("MOKV_ENDPOINTS", &node.rpc_addr);
        command.current_dir(cluster.directory()).stdin(File::open(&input).expect("it was written"));
        // A command that fails, or that a release lacks, has no fields.
        let output = command.output().expect("mokv can be started");
        print!("{}", String::from_utf8_lossy(&output.stderr));
        for value in serde_json::Deserializer::from_slice(&output.stdout).into_iter() {
            add_fields(&format!("json {args}: "), &value.expect("it prints JSON"), &mut lines);
        }
    }
    lines
}

fn add_fields(path: &str, value: &Value, lines: &mut Lines) {
    let kind = match value {
        Value::Object(fields) => {
            let add = |(name, field)| add_fields(&format!("{path}.{name}"), field, lines);
            return fields.iter().for_each(add);
        }
        Value::Array(items) => {
            return items.iter().for_each(|item| add_fields(&format!("{path}[]"), item, lines));
        }
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    lines.insert(format!("{path} {kind}"));
}

/// Returns the name, type and labels of each metric of the members.
fn metrics(cluster: &Cluster) -> Lines {
    let mut text = String::new();
    for node in &cluster.nodes {
        let mut stream = TcpStream::connect(&node.metrics_addr).expect("the server listens");
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("the server reads");
        stream.read_to_string(&mut text).expect("the server answers");
    }
    let mut lines = Lines::new();
    for line in text.lines().filter(|line| !line.starts_with("# HELP")) {
        if let Some(metric) = line.strip_prefix("# TYPE ") {
            lines.insert(format!("metric {metric}"));
        } else if let Some((name, labels)) = line.split_once('{') {
            let labels = labels.split(',').filter_map(|pair| pair.split_once('='));
            lines.extend(labels.map(|(label, _)| format!("label {name} {label}")));
        }
    }
    lines
}

/// Returns the values that the chart's schema allows, with their choices.
fn helm_values(schema: &str) -> Lines {
    let schema: Value = serde_json::from_str(schema).expect("the schema is JSON");
    let mut lines = Lines::new();
    let mut pending = vec![("helm ".to_owned(), &schema)];
    while let Some((path, node)) = pending.pop() {
        let target = node["$ref"].as_str().and_then(|to| schema.pointer(to.strip_prefix('#')?));
        pending.extend(target.map(|target| (path.clone(), target)));
        let choices = node["enum"].as_array().into_iter().flatten();
        lines.extend(choices.map(|choice| format!("{path} = {choice}")));
        for (name, property) in node["properties"].as_object().into_iter().flatten() {
            lines.insert(format!("{path}.{name}"));
            pending.push((format!("{path}.{name}"), property));
        }
    }
    lines
}
