//! Adds to a counter, which is a key whose value is a decimal number: `mokv incr`.

use mokv_client::{Item, Value};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed};
use crate::cli::output::{
    OutputFormat, OutputPrinter, PAIR_HEADER, escape, pair_row, print_json_pair,
};
use crate::cli::quoting::display_name;

const HELP: &str = "\
The value is a signed 64-bit decimal; a missing key counts as 0. The key keeps its lease. Prints the \
sum in the formats of `mokv get`. A write with an unknown outcome is not repeated, and exits with 4.";

/// Adds to the number in a key.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct IncrArgs {
    /// The key
    key: String,
    /// May be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    amount: i64,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(args: &IncrArgs) -> Result<(), CliError> {
    let not_written_error =
        |problem| failed!("{}: {problem}; nothing was written", display_name(&args.key));
    args.client.run(async |client| {
        let update = client.try_update(&args.key, |old| {
            sum(old, args.amount).map(|sum| Some(sum.to_string())).map_err(not_written_error)
        });
        let Value { value, revision } = update.await?.expect("a sum is a value");
        let item = Item { key: args.key.clone(), value, revision };
        let mut printer = OutputPrinter::stdout();
        match args.client.output.unwrap_or(OutputFormat::Plain) {
            OutputFormat::Plain => printer.line(format_args!("{}", escape(&item.value)))?,
            OutputFormat::Table => printer.table(&PAIR_HEADER, [pair_row(&item)])?,
            OutputFormat::Json => print_json_pair(&mut printer, &item)?,
        }
        printer.finish()
    })
}

/// Returns `old` plus `amount`. Ignores white space around `old`, because `echo 5 | mokv set`
/// stores a newline.
fn sum(old: Option<&[u8]>, amount: i64) -> Result<i64, String> {
    let text = str::from_utf8(old.unwrap_or(b"0").trim_ascii()).ok();
    let old: i64 =
        text.and_then(|digits| digits.parse().ok()).ok_or("the value is not a 64-bit integer")?;
    old.checked_add(amount).ok_or_else(|| format!("adding {amount} to {old} overflows 64 bits"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_integers_are_counted_and_none_wraps() {
        assert_eq!([sum(None, -2), sum(Some(b" 41\r\n"), 1)], [Ok(-2), Ok(42)]);
        for bad in [&b""[..], b"1.0", b"1 2", b"0x1", b"1\0", b"\xff", b"9223372036854775808"] {
            assert!(sum(Some(bad), -1).is_err_and(|it| it.contains("integer")), "{bad:?}");
        }
        for (old, amount) in [("1", i64::MAX), ("-1", i64::MIN)] {
            assert!(sum(Some(old.as_bytes()), amount).is_err_and(|it| it.contains("overflows")));
        }
    }
}
