//! Generates the reference parts of docs/configuration.md, docs/cli.md and docs/etcd-flags.md, and
//! fails if they are stale.

use std::fs;
use std::path::Path;

use clap::{Arg, Args, Command, CommandFactory};

use super::client::{self, ClientArgs};
use super::config::{self, SETTINGS};
use super::{Cli, etcd, exit};

/// The line of a page after which everything is generated.
const MARK: &str = "<!-- Generated from here on: UPDATE_DOCS=1 cargo test --lib cli::manual -->\n";

#[test]
fn the_page_of_settings_is_current() {
    let mut text =
        "\n| setting | value | variable | default | meaning |\n|---|---|---|---|---|\n".to_owned();
    for it in SETTINGS {
        let (variable, default, help) = (it.variable(), cell(&it.default_text()), cell(it.help));
        text +=
            &format!("| `{}` | {} | `{variable}` | {default} | {help} |\n", it.name, it.value_name);
    }
    compare("configuration.md", &text);
}

#[test]
fn the_page_of_commands_is_current() {
    let mut shared = ClientArgs::augment_args(Command::new("client").disable_help_flag(true));
    shared.build();
    let mut text = format!("\n```text\n{}\n```\n\n## {}\n", exit::HELP, client::HEADING);
    text += &table(shared.get_arguments());
    let mut root = Cli::command().disable_help_subcommand(true).disable_help_flag(true);
    root.build();
    text.extend(root.get_subcommands().filter(|it| !it.is_hide_set()).map(section));
    compare("cli.md", &text);
}

#[test]
fn the_page_of_etcds_flags_is_current() {
    compare("etcd-flags.md", &etcd::manual());
}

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
    // An example may have empty lines.
    text.replace("```\n\n```text\n", "\n")
}

fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let row = |arg: &Arg| {
        let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
        let mut help = arg.get_help().expect("every argument has a help").to_string();
        help.extend(arg.get_env().map(|name| format!(" [env: {}]", name.display())));
        if let [default] = arg.get_default_values()
            && arg.get_action().takes_values()
            && !default.is_empty()
        {
            help += &format!(" [default: {}]", default.display());
        }
        format!("| {short}`{arg}` | {} |\n", cell(&help))
    };
    let rows: String = args.map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n|---|---|\n{rows}") }
}

/// Escapes help text for Markdown.
fn cell(text: &str) -> String {
    text.replace('\\', "\\\\").replace('|', "\\|")
}

fn compare(page: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
    let text = fs::read_to_string(&path).expect("the page exists");
    let (introduction, found) = text.split_once(MARK).expect("the page has the mark");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, [introduction, MARK, generated].concat()).expect("the page is writable");
    } else {
        assert!(found == generated, "docs/{page} is stale; run this test with UPDATE_DOCS=1");
    }
}
