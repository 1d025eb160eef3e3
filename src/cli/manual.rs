//! Tests that generate the tables in docs/reference/ from the code. They fail if a checked-in page
//! is stale, or if a link in the manual is broken.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use clap::builder::PossibleValue;
use clap::{Arg, Args, Command, CommandFactory};
use prometheus::proto::MetricFamily;
use strum::VariantArray;

use super::client::{self, ClientArgs};
use super::commands::lock;
use super::config::{self, SETTINGS, etcd};
use super::exit::{self, CliExitCode};
use super::process::job;
use super::{CliArgs, archive};
use crate::server::{
    ApiFamily, CallError, CallOutcome, EXIT_DISK_FAILED, EXIT_DUPLICATE, GrpcCode, all_metrics,
};

/// The marker line of a page. Everything after it is generated.
const GENERATED_MARKER: &str =
    "<!-- Generated from here on: UPDATE_DOCS=1 cargo test --bin mokv cli::manual -->\n";

#[test]
fn the_page_of_settings_is_current() {
    let mut text =
        "\n| setting | value | variable | default | meaning |\n|---|---|---|---|---|\n".to_owned();
    for setting in SETTINGS {
        let name = setting.name;
        let value = cell(setting.value_name);
        let variable = setting.variable();
        let default = cell(&setting.default_text());
        let help = cell(setting.help);
        text += &format!("| `{name}` | {value} | `{variable}` | {default} | {help} |\n");
    }
    check_or_update_page("configuration.md", &text);
}

#[test]
fn the_page_of_commands_is_current() {
    let mut shared = ClientArgs::augment_args(Command::new("client").disable_help_flag(true));
    shared.build();
    let mut text = format!("\n## {}\n", client::HEADING);
    text += &table(shared.get_arguments());
    let mut root = CliArgs::command().disable_help_subcommand(true).disable_help_flag(true);
    root.build();
    text.extend(root.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).map(section));
    check_or_update_page("cli.md", &text);
}

#[test]
fn the_page_of_etcds_flags_is_current() {
    check_or_update_page("etcd-flags.md", &etcd::manual());
}

#[test]
fn the_page_of_errors_is_current() {
    let mut by_status: BTreeMap<u16, Vec<String>> = BTreeMap::new();
    for &code in GrpcCode::VARIANTS {
        let named = format!("{} `{}`", code as u8, <&str>::from(code));
        by_status.entry(code.http_status()).or_default().push(named);
    }
    let mut text = reasons() + &etcd_messages();
    text += "\n## HTTP statuses\n\n| status | gRPC codes |\n|---:|---|\n";
    text.extend(
        by_status.iter().map(|(status, codes)| format!("| {status} | {} |\n", codes.join(", "))),
    );
    text += "\n## Exit codes\n\n| code | meaning |\n|---:|---|\n";
    text.extend(exit_codes().map(|(code, meaning)| format!("| {code} | {} |\n", cell(meaning))));
    check_or_update_page("errors.md", &text);
}

#[test]
fn the_page_of_metrics_is_current() {
    // Each metric goes into the first section that lists a prefix of its name.
    const SECTIONS: [(&str, &[&str]); 7] = [
        ("Consensus", &["mokv_raft_", "mokv_peer_", "mokv_foreign_", "mokv_slow"]),
        ("Requests", &["mokv_rpc_", "mokv_capacity_"]),
        ("The log, snapshots and the disk", &["mokv_wal_", "mokv_snapshot_", "mokv_disk_"]),
        ("Discovery", &["mokv_gossip_"]),
        ("Certificates", &["mokv_tls_"]),
        ("The process", &["process_", "mokv_build_", "mokv_executor_", "mokv_log_", "mokv_audit_"]),
        ("The store", &[""]),
    ];
    let mut text = String::new();
    let mut remaining = all_metrics();
    for (heading, prefixes) in SECTIONS {
        let is_here = |name: &str| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let metrics = remaining.extract_if(.., |collector| is_here(&collector.desc()[0].fq_name));
        let rows = metrics
            .map(|collector| metric(&collector.collect()[0], &collector.desc()[0].variable_labels));
        text += &metrics_table(heading, rows);
    }

    let labels = |family: &MetricFamily| {
        Vec::from_iter(
            family.get_metric()[0].get_label().iter().map(|label| label.name().to_owned()),
        )
    };
    let rows = archive::metrics::all()
        .into_iter()
        .map(|metric_family| metric(&metric_family, &labels(&metric_family)));
    text += &metrics_table("The archiver", rows);
    check_or_update_page("metrics.md", &text);
}

#[test]
fn the_help_lists_every_exit_code() {
    let mut used: Vec<i32> = CliExitCode::VARIANTS.iter().map(|exit| *exit as i32).collect();
    used.extend([EXIT_DISK_FAILED, EXIT_DUPLICATE]);
    used.extend([lock::EXIT_LOST, lock::EXIT_BUSY, job::EXIT_CANNOT_RUN, job::EXIT_NO_COMMAND]);
    used.sort_unstable();
    assert_eq!(exit_codes().map(|(code, _)| code).collect::<Vec<_>>(), used);
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut links = 0;
    let mut broken = Vec::new();
    for page in pages() {
        let text = fs::read_to_string(&page).expect("the page is text");
        let targets = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for target in targets.filter(|link| !link.contains("://")) {
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            links += 1;
            if !file.exists() || !(anchor.is_empty() || has_anchor(&file, anchor)) {
                broken.push(format!("{}: {target}", page.display()));
            }
        }
    }
    assert!(links > 100 && broken.is_empty(), "of {links} links, these are broken: {broken:#?}");
}

/// Returns the Markdown table for docs/reference/errors.md that lists each machine-readable error
/// reason of the server, such as `TOO_MANY_OPERATIONS`, with its gRPC code and its explanation.
fn reasons() -> String {
    let mut errors = CallError::examples();
    errors.sort_by_key(|example| (example.code() as u8, example.reason()));

    let mut rows = Vec::from_iter(errors.iter().map(|error| {
        let code = <&str>::from(error.code());
        let reason = error.reason();
        let outcome = if error.outcome() == CallOutcome::Unknown { "`unknown`" } else { "" };
        let explanation = error.explanation().expect(reason).trim_end().replace('\n', " ");
        format!("| `{code}` | `{reason}` | {outcome} | {explanation} |\n")
    }));
    rows.dedup();

    let head =
        "| code | reason | outcome, unless `not_done` | cause and remedy |\n|---|---|---|---|";
    format!("\n## Reasons\n\n{head}\n{}", rows.concat())
}

/// Returns the Markdown table for docs/reference/errors.md that maps the messages of the
/// etcd-compatible API to mökv's error reasons. It lists only errors whose message differs from the
/// one in mökv's own API.
fn etcd_messages() -> String {
    let mut by_message: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for error in CallError::examples() {
        let message = error.status(ApiFamily::Etcd).message;
        if message != error.to_string() {
            by_message.entry(message).or_default().push(format!("`{}`", error.reason()));
        }
    }
    let rows = by_message
        .iter()
        .map(|(message, reason_names)| format!("| {message} | {} |\n", reason_names.join(", ")));
    let head = "| message in etcd's API | reason |\n|---|---|";
    format!("\n## etcd error messages\n\n{head}\n{}", String::from_iter(rows))
}

fn metrics_table(heading: &str, rows: impl Iterator<Item = String>) -> String {
    let head = "| metric | type | labels | meaning |\n|---|---|---|---|";
    format!("\n## {heading}\n\n{head}\n{}", String::from_iter(rows))
}

fn metric(family: &MetricFamily, labels: &[String]) -> String {
    let kind = format!("{:?}", family.get_field_type()).to_lowercase();
    format!("| `{}` | {kind} | {} | {} |\n", family.name(), labels.join(", "), cell(family.help()))
}

/// Returns the exit codes of the help, with their meanings.
fn exit_codes() -> impl Iterator<Item = (i32, &'static str)> {
    exit::HELP.lines().skip(1).map(|line| {
        let (code, meaning) = line.trim_start().split_once("  ").expect("two spaces follow a code");
        (code.parse().expect("a code is a number"), meaning)
    })
}

/// Returns the Markdown files of the manual.
fn pages() -> impl Iterator<Item = PathBuf> {
    let guides = [
        "",
        "docs",
        "docs/reference",
        "client",
        "client/go",
        "client/python",
        "deploy/docker",
        "deploy/mokv",
        "proto",
    ];
    let for_contributors =
        ["benches", "jepsen", "sim", "tests", "tests/deploy/kubernetes", "tests/interop/etcd"];
    guides
        .into_iter()
        .chain(for_contributors)
        .map(|directory| Path::new(env!("CARGO_MANIFEST_DIR")).join(directory))
        .flat_map(|directory| fs::read_dir(directory).expect("the directory exists"))
        .map(|entry| entry.expect("the directory can be listed").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
}

/// Returns whether GitHub gives this anchor to a heading of the page.
fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = fs::read_to_string(page).unwrap_or_default();
    text.lines().filter(|line| line.starts_with('#')).any(|line| {
        let heading = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading
            .chars()
            .filter(|character| character.is_alphanumeric() || "-_".contains(*character))
            .eq(anchor.chars())
    })
}

/// Returns the manual's section for a command, or the sections of its subcommands.
fn section(command: &Command) -> String {
    if command.has_subcommands() {
        return command.get_subcommands().map(section).collect();
    }
    let name = command.get_bin_name().expect("the command is built");
    let mut text =
        format!("\n## {name}\n\n{}.", cell(&command.get_about().expect(name).to_string()));
    text.extend(command.get_visible_aliases().map(|alias| format!(" Alias: `{alias}`.")));
    for (heading, link) in
        [(client::HEADING, "#client-options"), (config::HEADING, "configuration.md")]
    {
        if command.get_arguments().any(|arg| arg.get_help_heading() == Some(heading)) {
            text += &format!(" Takes the [{}]({link}).", heading.to_lowercase());
        }
    }
    text += "\n";
    text += &table(command.get_arguments().filter(|arg| arg.get_help_heading().is_none()));
    for paragraph in command
        .get_after_help()
        .iter()
        .map(ToString::to_string)
        .collect::<String>()
        .split_terminator("\n\n")
    {
        text += &match paragraph.lines().any(|line| line.starts_with(' ')) {
            true => format!("\n```text\n{paragraph}\n```\n"),
            false => format!("\n{}\n", cell(paragraph)),
        };
    }
    // Merge adjacent code blocks: an example with blank lines was split into several paragraphs
    // above.
    text.replace("```\n\n```text\n", "\n")
}

/// Returns the table of the visible arguments, or an empty string if there are none.
fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let row = |arg: &Arg| {
        let short = arg.get_short().map_or_default(|short| format!("`-{short}`, "));
        let mut help = arg.get_help().expect("every argument has a help").to_string();
        help.extend(arg.get_env().map(|name| format!(" [env: {}]", name.display())));
        if let [default] = arg.get_default_values()
            && arg.get_action().takes_values()
            && !default.is_empty()
        {
            help += &format!(" [default: {}]", default.display());
        }
        help.extend(possible_values(arg).map(|values| format!(" [possible values: {values}]")));
        format!("| {short}`{}` | {} |\n", cell(&arg.to_string()), cell(&help))
    };
    let rows: String = args.filter(|arg| !arg.is_hide_set()).map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n|---|---|\n{rows}") }
}

/// Returns the values of an argument with their meanings, if `--help` lists them.
fn possible_values(arg: &Arg) -> Option<String> {
    let describe = |value: &PossibleValue| match value.get_help() {
        Some(help) => format!("`{}` ({help})", value.get_name()),
        None => format!("`{}`", value.get_name()),
    };
    let values = arg.get_possible_values();
    let visible = Vec::from_iter(values.iter().filter(|value| !value.is_hide_set()).map(describe));

    (!visible.is_empty() && !arg.is_hide_possible_values_set()).then(|| visible.join(", "))
}

/// Escapes help text for Markdown.
fn cell(text: &str) -> String {
    text.replace('\\', "\\\\").replace('|', "\\|")
}

/// Asserts that the generated part of a page in docs/reference equals `generated`. With
/// `UPDATE_DOCS` set, rewrites the page instead.
fn check_or_update_page(page: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference").join(page);
    let text = fs::read_to_string(&path).expect("the page exists");
    let (introduction, stored) = text.split_once(GENERATED_MARKER).expect("the page has the mark");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, [introduction, GENERATED_MARKER, generated].concat())
            .expect("the page is writable");
    } else {
        assert!(
            stored == generated,
            "docs/reference/{page} is stale; run this test with UPDATE_DOCS=1"
        );
    }
}
