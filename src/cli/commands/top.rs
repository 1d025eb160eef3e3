//! Shows the clients and keys that cause the load of a cluster: `mokv top`.
//!
//! On a terminal, the command redraws its tables every second. Otherwise it prints a *one-off
//! report*. Each row has four *rates* per second (calls, bytes, time and errors), and one of its
//! calls as an *example*.

use std::io::{self, IsTerminal};
use std::time::Duration;

use indicatif::HumanBytes;
use mokv_client::Error::{DeadlineExceeded, Unavailable};
use mokv_client::{Client, Rates, Top, TopCall, TopRow, prefix_end};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, note};
use crate::cli::output::{self, OutputFormat, OutputPrinter, escape, json_value};

/// The pause between two requests. Members report their counters at the same interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time over which calls are counted when the tables are printed only once.
const MIN_SAMPLE_MS: u64 = 5_000;
/// When `mokv top` prints a single report, it first waits until the members have counted calls for
/// [`MIN_SAMPLE_MS`]. After this time, it prints what they have counted so far.
const MAX_WAIT: Duration = Duration::from_secs(7);
/// The number of rows per table if neither `--limit` nor the terminal's height decides it.
const DEFAULT_ROWS: usize = 10;
/// The number of screen lines taken by the summary, headers and blank lines rather than by rows.
const FRAME_LINES: usize = 12;
/// The maximum number of characters of a name in a table.
const MAX_CELL_CHARS: usize = 48;

const HELP: &str = "\
On a terminal, the tables are refreshed until Ctrl-C. Otherwise, the command collects statistics \
for five seconds and prints them once. Members collect statistics only while it runs. If \
authentication is enabled, it requires the root role.

Rates are per second, averaged over about five seconds. TIME is the total duration of the \
requests. A client is identified by its IP address, user and user agent, and is shown with its \
heaviest request; a prefix or key is shown with its main client. BEHIND is the number of revisions \
since a watch's first unsent event.

Each member tracks up to 1,024 clients, 1,024 prefixes and 1,024 keys; beyond that, the rates of \
the least active ones are underreported or missing. It reports the top 20 rows for each rate in a \
table, and truncates keys to 256 bytes.

Output:
  table  clients, prefixes, keys and watches (the default)
  json   {\"counted_ms\", \"total\", \"clients\", \"prefixes\", \"keys\", \"watches\", \"watch_count\", \"missing_members\"}";

/// Shows who causes the load.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct TopArgs {
    /// The sort order; share sorts by each row's largest share of any of the four totals
    #[arg(long, value_name = "RATE", value_enum, default_value = "share")]
    sort: TopSortKey,
    /// Show at most this many rows per table [default: 10, or as many as fit in the terminal]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Print a single report, even on a terminal
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    client: ClientArgs,
}

// The variants must be in the order of the array that `amounts` returns, because they are used as
// indexes into it.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum TopSortKey {
    Calls,
    Bytes,
    Time,
    Errors,
    Share,
}

pub(crate) fn run(mut args: TopArgs) -> Result<(), CliError> {
    args.client.fill_from_etcd_env_if_no_local_server();
    let args = &args;
    let is_json = args.client.output == Some(OutputFormat::Json);
    args.client.run(|client| async move {
        if !args.once && !is_json && io::stdout().is_terminal() {
            return follow(&client, args).await;
        }

        let began = Instant::now();
        let mut top = client.top().await?;
        while top.counted_ms < MIN_SAMPLE_MS && began.elapsed() < MAX_WAIT {
            sleep(INTERVAL / 2).await;
            top = client.top().await?;
        }

        sort_and_truncate(&mut top, args.sort, args.limit.unwrap_or(DEFAULT_ROWS));
        let mut printer = OutputPrinter::stdout();
        match is_json {
            true => printer.json(&as_json(&top))?,
            false => print(&top, &mut printer)?,
        }
        printer.finish()
    })
}

/// Redraws the tables until a signal ends the process. Keeps going if the cluster is unavailable or
/// times out.
async fn follow(client: &Client, args: &TopArgs) -> Result<(), CliError> {
    let mut response = Ok(client.top().await?);
    loop {
        match response {
            Ok(mut top) => {
                let lines = rustix::termios::tcgetwinsize(io::stdout())
                    .map_or(0, |size| size.ws_row.into());
                let fitting = if lines == 0 {
                    DEFAULT_ROWS
                } else {
                    // Divide the terminal's free lines equally among the tables of clients,
                    // prefixes, keys and watches.
                    usize::saturating_sub(lines, FRAME_LINES) / 4
                };
                sort_and_truncate(&mut top, args.sort, args.limit.unwrap_or(fitting.max(1)));

                // ANSI escapes: move the cursor home, clear the screen, and turn off line wrapping.
                let mut screen = b"\x1b[H\x1b[J\x1b[?7l".to_vec();
                print(&top, &mut OutputPrinter::new(&mut screen))?;
                screen.extend_from_slice(b"\x1b[?7h");
                output::print(&screen)?;
            }
            Err(Unavailable { message, .. } | DeadlineExceeded { message }) => {
                note!("{message}")
            }
            Err(error) => return Err(error.into()),
        }

        sleep(INTERVAL).await;
        response = client.top().await;
    }
}

/// Sorts the tables, and keeps their first rows.
fn sort_and_truncate(top: &mut Top, sort: TopSortKey, limit: usize) {
    let totals = amounts(top.total);
    // A total of zero gives a share of NaN, which `f64::max` ignores.
    let share = |row: &TopRow| {
        amounts(row.rates).iter().zip(totals).map(|(own, total)| own / total).fold(0.0, f64::max)
    };
    // Sort by the rate that `--sort` selects, and then by `share`, a row's largest fraction of any
    // cluster-wide total. `--sort share` has no entry in the array from `amounts`, so the rate is
    // then 0 for all rows, and `share` alone decides.
    let rate = |row: &TopRow| amounts(row.rates).get(sort as usize).copied().unwrap_or(0.0);
    for rows in [&mut top.clients, &mut top.prefixes, &mut top.keys] {
        rows.sort_by(|a, b| rate(b).total_cmp(&rate(a)).then(share(b).total_cmp(&share(a))));
        rows.truncate(limit);
    }
    top.watches.truncate(limit);
}

/// Returns the calls, the bytes, the seconds spent in calls and the errors, each per second.
fn amounts(rates: Option<Rates>) -> [f64; 4] {
    let Rates { calls, bytes, seconds, errors, .. } = rates.unwrap_or_default();
    [calls, bytes, seconds, errors]
}

/// Prints the totals, and the tables of clients, prefixes, keys and watches.
fn print(top: &Top, printer: &mut OutputPrinter<impl io::Write>) -> Result<(), CliError> {
    let [calls, bytes, time, errors] = rate_cells(top.total);
    let state = if top.counted_ms == 0 { "; counting" } else { "" };
    let watches = top.watch_count;
    printer.line(format_args!(
        "each second: {calls} calls, {bytes}, {time}, {errors} errors; {watches} watches{state}"
    ))?;
    if !top.missing_members.is_empty() {
        let names = top.missing_members.join(", ");
        printer.line(format_args!("no answer from: {}", escape(names.as_bytes())))?;
    }

    let client = |row: &TopRow| {
        let call = example(row);
        let [calls, bytes, time, errors] = rate_cells(row.rates);
        let [address, user, agent] = caller(&call);
        [
            address,
            user,
            calls,
            bytes,
            time,
            errors,
            format!("{} {}", cell(&call.method), keys(&call)),
            agent,
        ]
    };
    printer.line(format_args!(""))?;
    let header = ["CLIENT", "USER", "CALLS", "BYTES", "TIME", "ERRORS", "MAIN CALL", "AGENT"];
    printer.table(&header, top.clients.iter().map(client))?;

    for (title, rows) in [("PREFIX", &top.prefixes), ("KEY", &top.keys)] {
        let cells = |row: &TopRow| {
            let call = example(row);
            let [calls, bytes, time, errors] = rate_cells(row.rates);
            let [address, user, agent] = caller(&call);
            let name = if row.name.is_empty() { "(all keys)".to_owned() } else { cell(&row.name) };
            [name, calls, bytes, time, errors, cell(&call.method), address, user, agent]
        };
        printer.line(format_args!(""))?;
        let header =
            [title, "CALLS", "BYTES", "TIME", "ERRORS", "METHOD", "MAIN CLIENT", "USER", "AGENT"];
        printer.table(&header, rows.iter().map(cells))?;
    }

    let watches = top.watches.iter().map(|watch| {
        let call = watch.call.clone().unwrap_or_default();
        let [address, user, agent] = caller(&call);
        [keys(&call), watch.behind_revisions.to_string(), address, user, cell(&call.member), agent]
    });
    printer.line(format_args!(""))?;
    printer.table(&["WATCH", "BEHIND", "CLIENT", "USER", "MEMBER", "AGENT"], watches)
}

fn example(row: &TopRow) -> TopCall {
    row.example.clone().unwrap_or_default()
}

/// Returns the table cells for the address, the user and the user agent of `call`.
fn caller(call: &TopCall) -> [String; 3] {
    [&call.address, &call.user, &call.agent]
        .map(|field| if field.is_empty() { "-".to_owned() } else { cell(field) })
}

/// Returns the key of a call, its prefix with a star, or both ends of its range.
fn keys(TopCall { key, range_end, .. }: &TopCall) -> String {
    match (&key[..], &range_end[..]) {
        (_, []) => cell(key),
        ([0], [0]) => "*".to_owned(),
        (_, [0]) => format!("{}..", cell(key)),
        _ if *range_end == prefix_end(key) => format!("{}*", cell(key)),
        _ => format!("{}..{}", cell(key), cell(range_end)),
    }
}

/// Formats a name for a table cell. A long name is shortened in the middle.
fn cell(name: &impl AsRef<[u8]>) -> String {
    let chars = Vec::from_iter(escape(name.as_ref()).chars());
    if chars.len() <= MAX_CELL_CHARS {
        return String::from_iter(chars);
    }
    let start = &chars[..MAX_CELL_CHARS / 2];
    let end = &chars[chars.len() + 1 - MAX_CELL_CHARS / 2..];
    start.iter().chain(&['…']).chain(end).collect()
}

fn rate_cells(rates: Option<Rates>) -> [String; 4] {
    let number = |amount: f64| {
        if amount == 0.0 || amount >= 9.95 {
            format!("{amount:.0}")
        } else {
            format!("{amount:.1}")
        }
    };
    let [calls, bytes, seconds, errors] = amounts(rates);
    [
        number(calls),
        HumanBytes(bytes as u64).to_string(),
        number(seconds * 1e3) + " ms",
        number(errors),
    ]
}

fn as_json(top: &Top) -> Value {
    let with_bytes_field = |mut object: Value, name: &str, bytes: &[u8]| {
        let (text, encoding) = json_value(bytes);
        object[name] = text.into();
        if encoding != "utf8" {
            object[format!("{name}_encoding")] = encoding.into();
        }
        object
    };

    let rates = |rates| {
        let [calls, bytes, seconds, errors] =
            amounts(rates).map(|amount| (amount * 1e4).round() / 1e4);
        json!({"calls": calls, "bytes": bytes, "seconds": seconds, "errors": errors})
    };

    let call = |call: TopCall| {
        let TopCall { member, address, user, agent, method, key, range_end, .. } = call;
        let object = json!({"member": member, "address": address, "user": user, "agent": agent, "method": method});
        if key.is_empty() {
            object
        } else {
            with_bytes_field(with_bytes_field(object, "key", &key), "range_end", &range_end)
        }
    };

    let rows = |rows: &[TopRow]| {
        let row = |row: &TopRow| {
            let mut object = with_bytes_field(rates(row.rates), "name", &row.name);
            object["example"] = call(example(row));
            object
        };
        Value::from_iter(rows.iter().map(row))
    };

    let watches = top.watches.iter().map(|watch| {
        let mut object = call(watch.call.clone().unwrap_or_default());
        object["behind_revisions"] = watch.behind_revisions.into();
        object
    });

    json!({
        "counted_ms": top.counted_ms,
        "total": rates(top.total),
        "clients": rows(&top.clients),
        "prefixes": rows(&top.prefixes),
        "keys": rows(&top.keys),
        "watches": Value::from_iter(watches),
        "watch_count": top.watch_count,
        "missing_members": top.missing_members,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::printed;

    fn rates(calls: f64, bytes: f64) -> Option<Rates> {
        let mut rates = Rates::default();
        rates.calls = calls;
        rates.bytes = bytes;
        Some(rates)
    }

    #[test]
    fn the_leader_of_any_rate_comes_first_and_names_stay_text() {
        let mut top = Top::default();
        top.total = rates(1000.0, 1e6);
        for (name, calls, bytes) in
            [("usual", 300.0, 1e4), ("hot\x1b[2J", 699.0, 1e4), ("large", 1.0, 9e5)]
        {
            let mut row = TopRow::default();
            row.name = name.into();
            row.rates = rates(calls, bytes);
            top.keys.push(row);
        }
        sort_and_truncate(&mut top, TopSortKey::Share, 2);
        let text = printed(|printer| print(&top, printer));
        let names = text.lines().skip_while(|it| !it.starts_with("KEY")).skip(1);
        let names = Vec::from_iter(names.map_while(|line| line.split_whitespace().next()));
        assert_eq!(names, ["large", r"hot\x1b[2J"], "{text}");
        sort_and_truncate(&mut top, TopSortKey::Calls, 1);
        assert_eq!(as_json(&top)["keys"][0]["name"], "hot\x1b[2J");
    }
}
