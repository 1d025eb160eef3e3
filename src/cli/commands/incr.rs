//! Adds to a counter, which is a key whose value is a decimal number: `mokv incr`.

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use mokv_client::{AddOptions, AddOutcome, Client, Error, Item, parse_number};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, note, usage};
use crate::cli::input::values;
use crate::cli::output::{OutputFormat, PAIR_HEADER, pair_row, print_json_pair, print_with};
use crate::cli::quoting::display_name;

const HELP: &str = "\
The value is a signed 64-bit decimal integer, and a missing key counts as 0. The key keeps its \
lease. Prints the result in the same formats as `mokv get`. If the result would be outside --min \
or --max, prints the current value with revision 0 and exits with 1.

If the outcome of the write is unknown, the command exits with 4 and does not retry. With \
--idempotency-key, it retries until --timeout, and you can safely run it again. The outcome is \
recorded for one day in the key mokv/receipts/ID, so the user needs permission to read and write \
that key. A repeated command reports the original outcome, even if that was out of bounds, and \
prints no result if that revision has been compacted.

--idempotency-key and --ttl do not work on etcd, or until an upgrade from 0.12.0 is finalized.";

/// Adds to the number in a key.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct IncrArgs {
    /// The key of the counter
    key: String,
    /// The amount to add, which may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    amount: i64,
    /// Add only if the result is at least N
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    min: Option<i64>,
    /// Add only if the result is at most N
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max: Option<i64>,
    /// If the key is new, expire it after this time: 60, 90s, 1h
    #[arg(long, value_name = "TIME", value_parser = values::ttl)]
    ttl: Option<Duration>,
    /// Add only once, even if the command is repeated with the same id
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    idempotency_key: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// The reason why an add wrote nothing, or may not have.
#[derive(Debug, PartialEq, Eq)]
enum IncrFailure {
    NotANumber,
    Overflow,
    OutOfBounds { value: i64 },
    Client(Error),
}

impl From<Error> for IncrFailure {
    fn from(error: Error) -> IncrFailure {
        match error {
            _ if error.is_not_a_number() => IncrFailure::NotANumber,
            _ if error.is_overflow() => IncrFailure::Overflow,
            _ => IncrFailure::Client(error),
        }
    }
}

pub(crate) fn run(args: &IncrArgs) -> Result<(), CliError> {
    if let Some((min, max)) = args.min.zip(args.max)
        && min > max
    {
        return Err(usage!("--min {min} is greater than --max {max}"));
    }

    args.client.run(async |client| {
        let amount = args.amount;
        let problem = match args.add(&client).await {
            Ok((Some(sum), revision)) => return args.print(sum, revision),
            Ok((None, _)) => return Ok(()),
            Err(IncrFailure::Client(error)) => return Err(error.into()),
            Err(IncrFailure::NotANumber) => "the value is not a 64-bit integer".to_owned(),
            Err(IncrFailure::Overflow) => format!("adding {amount} overflows 64 bits"),
            Err(IncrFailure::OutOfBounds { value }) => {
                // A closed pipe makes `mokv` exit with 0, which would hide the failure.
                let _ = args.print(value, 0);
                format!("adding {amount} to {value} is out of bounds")
            }
        };
        Err(failed!("{}: {problem}; nothing was written", display_name(&args.key)))
    })
}

impl IncrArgs {
    /// Adds the amount, and returns the sum and its revision. For a repeat, the sum may be unknown.
    async fn add(&self, client: &Client) -> Result<(Option<i64>, u64), IncrFailure> {
        let mut options = AddOptions::default();
        options = self.min.into_iter().fold(options, AddOptions::min);
        options = self.max.into_iter().fold(options, AddOptions::max);
        options = self.ttl.into_iter().fold(options, AddOptions::ttl);
        options = self.idempotency_key.iter().fold(options, AddOptions::idempotency_key);

        let needs_server_add = self.ttl.is_some() || self.idempotency_key.is_some();
        match client.add_with(&self.key, self.amount, options).await {
            Ok(AddOutcome::Added { sum, revision }) => Ok((Some(sum), revision)),
            Ok(AddOutcome::AlreadyApplied { sum, revision }) => {
                let caveat = if sum.is_none() { "; that sum cannot be read any more" } else { "" };
                note!("the amount was already added, at revision {revision}{caveat}");
                Ok((sum, revision))
            }
            Ok(AddOutcome::OutOfBounds { value }) => Err(IncrFailure::OutOfBounds { value }),
            Err(error) if error.is_unsupported() && !needs_server_add => {
                let change = |old: Option<&[u8]>| self.sum(old).map(|sum| Some(sum.to_string()));
                let new = client.try_update(&self.key, change).await?.expect("a sum is a value");
                Ok((parse_number(&new.value), new.revision))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Computes the sum for a compare-and-swap, in a cluster that cannot add.
    fn sum(&self, old: Option<&[u8]>) -> Result<i64, IncrFailure> {
        let value = old.map_or(Some(0), parse_number).ok_or(IncrFailure::NotANumber)?;
        let sum = i128::from(value) + i128::from(self.amount);
        let bounds =
            self.min.map_or(i128::MIN, i128::from)..=self.max.map_or(i128::MAX, i128::from);
        if !bounds.contains(&sum) {
            return Err(IncrFailure::OutOfBounds { value });
        }
        i64::try_from(sum).map_err(|_| IncrFailure::Overflow)
    }

    /// Prints the key with the value `number`.
    fn print(&self, number: i64, revision: u64) -> Result<(), CliError> {
        let item = Item { key: self.key.clone(), value: number.to_string().into(), revision };
        print_with(|printer| match self.client.output.unwrap_or(OutputFormat::Plain) {
            OutputFormat::Plain => printer.line(format_args!("{number}")),
            OutputFormat::Table => printer.table(&PAIR_HEADER, [pair_row(&item)]),
            OutputFormat::Json => print_json_pair(printer, &item),
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    /// Returns the sum that `mokv incr k OPERANDS` computes for the value `old`.
    fn sum(old: Option<&str>, operands: &str) -> Result<i64, IncrFailure> {
        let words = ["incr", "k"].into_iter().chain(operands.split(' '));
        let matches = IncrArgs::augment_args(Command::new("incr")).get_matches_from(words);
        IncrArgs::from_arg_matches(&matches).unwrap().sum(old.map(str::as_bytes))
    }

    #[test]
    fn only_integers_are_counted_and_none_wraps() {
        assert_eq!([sum(None, "-2"), sum(Some(" 41\r\n"), "1")], [Ok(-2), Ok(42)]);
        assert_eq!(sum(Some("1.0"), "1"), Err(IncrFailure::NotANumber));
        for (old, amount) in [("1", i64::MAX), ("-1", i64::MIN)] {
            assert_eq!(sum(Some(old), &amount.to_string()), Err(IncrFailure::Overflow));
        }
    }

    #[test]
    fn the_bounds_are_inclusive_and_come_before_an_overflow() {
        assert_eq!(sum(Some("-3"), "-2 --min -5 --max -5"), Ok(-5));
        for operands in ["-2 --min 2", "2 --max 4", "9223372036854775807 --max 0"] {
            assert_eq!(sum(Some("3"), operands), Err(IncrFailure::OutOfBounds { value: 3 }));
        }
    }
}
