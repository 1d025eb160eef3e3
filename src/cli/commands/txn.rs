//! Runs a transaction that is written as text: `mokv txn`.
//!
//! The syntax is etcdctl's. Empty lines divide the input into three *parts*: the comparisons, the
//! operations if all of them hold, and the operations otherwise.

use std::io::{self, Write};

use bytes::Bytes;
use mokv_client::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mokv_client::etcdserverpb::response_op::Response;
use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{
    AddRequest, Compare, DeleteRangeRequest, Keys, PutRequest, RangeRequest, RenewRequest,
    TxnRequest, parse_number,
};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, usage};
use crate::cli::input::words::{split, unquote};
use crate::cli::input::{read_stdin, typography, values};
use crate::cli::output::{OutputFormat, OutputPrinter, escape, json_pair};
use crate::cli::quoting::quote;

/// The limit of the input. It exceeds the text of any transaction that a server accepts.
const MAX_TEXT_BYTES: usize = 8 << 20;
/// The flag of a put that precedes a lease id.
const LEASE_FLAG: &str = "--lease=";
/// The flag of a put or an add that precedes a time to live.
const TTL_FLAG: &str = "--ttl=";
const OPERATION_FORMS: &str =
    "write put KEY VALUE, get KEY [--prefix], del KEY [--prefix], add KEY AMOUNT or renew KEY";
const RANGE_FORMS: &str = "after get or del, write KEY, KEY --prefix, KEY --from-key or KEY END";

const HELP: &str = "\
As in etcdctl, stdin has three sections separated by empty lines: the comparisons, the operations \
to run if all of them are true, and the operations to run otherwise:

  mod(\"stock/7\") = \"12\"          also value, version, create, lease; = != < >

  put stock/7 \"sold out\"
  del reserved/7 --prefix

  get stock/7

Unlike etcd, mökv also supports counters and expiring keys:

  number(\"logins/ann\") < \"5\"     a missing key counts as 0

  add logins/ann 1 --ttl=1h      prints the sum; the TTL applies only to a new key
  put sessions/7 ann --ttl=30m
  renew sessions/6

A word is stored as written, unless it begins with a quote. Double quotes support \\n, \\t, \\\", \
\\\\, \\xNN and Go's other escape sequences; single quotes support none. A # starts a comment at \
the beginning of a line or after its last word. A section that contains only comments is rejected \
if another section follows.

Curly quotes, long dashes and invisible characters are rejected where an editor has probably \
inserted them. Inside straight quotes, they are stored as written.

Output:
  plain  SUCCESS or FAILURE, then one line per operation and per key read (the default)
  json   {\"succeeded\", \"revision\", \"results\"}

Exits with 1 if a comparison is false and there are no operations for that case.";

/// Reads a transaction from stdin, and runs it.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct TxnArgs {
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn txn(args: &TxnArgs) -> Result<(), CliError> {
    let format = args.client.output.unwrap_or(OutputFormat::Plain);
    if format == OutputFormat::Table {
        return Err(usage!("there is no table of a transaction; use plain or json"));
    }
    let bytes = read_stdin("transaction", MAX_TEXT_BYTES)?;
    let text = io::read_to_string(crate::text::decoded(&bytes[..]));
    let text = text.map_err(|_| usage!("the transaction is not UTF-8"))?;
    let request = parse(&text).map_err(CliError::Usage)?;
    check_parts(&request).map_err(|problem| CliError::Usage(problem.to_owned()))?;

    args.client.run(|client| async move {
        let has_other_branch = !request.failure.is_empty();
        let response = client.txn(request).await?;
        let has_run_branch = response.succeeded || has_other_branch;

        // If a comparison was false, return that error even if printing failed too. A closed pipe
        // makes `mokv` exit with 0, which would hide it.
        let printed = print(response, format);
        if !has_run_branch {
            return Err(failed!("a comparison is false; nothing was written"));
        }
        printed
    })
}

/// Rejects a transaction that is empty, or has a failure branch without a comparison. Such input
/// usually comes from an unset variable or a failed pipeline, and running it would report success.
fn check_parts(request: &TxnRequest) -> Result<(), &'static str> {
    if !request.compare.is_empty() {
        Ok(())
    } else if !request.failure.is_empty() {
        Err(
            "without a comparison, the operations after the second empty line never run; nothing was \
             written; add a comparison, or remove that empty line",
        )
    } else if request.success.is_empty() {
        Err("the transaction is empty; give comparisons and operations on stdin")
    } else {
        Ok(())
    }
}

fn print(response: TxnResponse, format: OutputFormat) -> Result<(), CliError> {
    let mut printer = OutputPrinter::stdout();
    let responses = response.responses.into_iter().filter_map(|op| op.response);
    if format == OutputFormat::Json {
        printer.json(&serde_json::json!({
            "succeeded": response.succeeded,
            "revision": response.header.unwrap_or_default().revision,
            "results": responses.map(|result| json_result(&result)).collect::<Vec<_>>(),
        }))?;
    } else {
        printer.line(format_args!("{}", if response.succeeded { "SUCCESS" } else { "FAILURE" }))?;
        print_plain(&mut printer, responses)?;
    }
    printer.finish()
}

/// Parses the input of `mokv txn`.
///
/// # Errors
/// Names the first invalid line.
pub fn parse(text: &str) -> Result<TxnRequest, String> {
    let mut request = TxnRequest::default();
    let mut part = 0;
    // Empty lines divide the input into three parts: compares, success operations and failure
    // operations. A `#` comment alone between two empty lines takes up a part, and would silently
    // move the success operations into the failure branch, so it is rejected if an operation
    // follows.
    //
    // `comment` is the line number of the first comment while the current part has nothing else.
    // `lone_comment` is that of a comment that was alone in an earlier part.
    let mut comment = None;
    let mut lone_comment = None;
    let mut is_empty = true;

    // Some editors end lines with CR alone.
    let lines = text.split(if text.contains('\n') { '\n' } else { '\r' });
    for (number, line) in (1..).zip(lines.map(str::trim)) {
        let line_error = |problem: String| format!("line {number}: {}: {problem}", quote(line));
        if line.starts_with('#') {
            comment = comment.or((is_empty && part > 0).then_some(number));
            continue;
        }

        if line.is_empty() {
            part += 1;
            lone_comment = lone_comment.or(comment.take());
            is_empty = true;
            continue;
        }

        if let Some(number) = lone_comment {
            return Err(format!(
                "line {number}: a comment between empty lines moves {} to the next part; \
                 remove one of those empty lines, or the comment if the part is meant to be empty",
                quote(line)
            ));
        }

        comment = None;
        is_empty = false;
        match part {
            0 => request.compare.push(comparison(line).map_err(line_error)?),
            1 => request.success.push(operation(line).map_err(line_error)?),
            2 => request.failure.push(operation(line).map_err(line_error)?),
            _ => return Err(line_error("a transaction has three parts".to_owned())),
        }
    }
    Ok(request)
}

/// Unquotes a word. Rejects typographic characters, such as curly quotes, in an unquoted word.
fn bytes_of(word: &str) -> Result<Vec<u8>, String> {
    if !word.starts_with(['"', '\'']) {
        typography::check_word(word)?;
    }
    Ok(unquote(word)?)
}

/// Parses a comparison such as `mod("KEY") = "12"`.
fn comparison(line: &str) -> Result<Compare, String> {
    let syntax_error = || "write a comparison as mod(\"KEY\") = \"NUMBER\"".to_owned();
    let (target, rest) = line.split_once('(').ok_or_else(syntax_error)?;
    let mut words = split(rest, b"\"'`");
    let [Some(key), Some(sign), Some(expected), comment] = std::array::from_fn(|_| words.next())
    else {
        return Err(syntax_error());
    };
    if comment.is_some_and(|word| !word.starts_with('#')) {
        return Err(syntax_error());
    }

    // Like etcdctl, accept Go's backquoted raw strings only in comparisons.
    let operand = |word: &str| match word.strip_circumfix('`', '`') {
        Some(raw) => Ok(raw.into()),
        None => bytes_of(word),
    };
    let key = operand(key.strip_suffix(')').ok_or_else(syntax_error)?)?;
    let value = operand(expected)?;
    let number = || {
        String::from_utf8_lossy(&value)
            .parse()
            .map_err(|_| format!("{} is not a number", quote(expected)))
    };

    let (target, expected) = match target {
        "value" | "val" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        "version" | "ver" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "create" | "c" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "mod" | "m" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number()?)),
        "number" => (CompareTarget::Value, TargetUnion::Number(number()?)),
        _ => {
            let known = "value, version, create, mod, lease or number";
            return Err(format!("{} is not {known}", quote(target)));
        }
    };

    let result = match sign.trim_matches(['"', '\'']) {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        _ => return Err(format!("{} is not =, !=, < or >", quote(sign))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(expected),
    })
}

/// Parses a line with a `put`, `add`, `renew`, `get` or `del`.
fn operation(line: &str) -> Result<RequestOp, String> {
    let (words, mut flags) = arguments(line)?;
    let keys_only = flags.extract_if(.., |flag| *flag == "--keys-only").count() > 0;
    let lease = flags.extract_if(.., |flag| flag.starts_with(LEASE_FLAG)).last();
    let lease = lease.map_or(Ok(0), |flag| u64::from_str_radix(&flag[LEASE_FLAG.len()..], 16));
    let lease = lease.map_err(|_| "the id of a lease is hexadecimal")?.cast_signed();
    let ttl = flags.extract_if(.., |flag| flag.starts_with(TTL_FLAG)).last();
    let ttl = ttl.map(|flag| values::ttl(&flag[TTL_FLAG.len()..])).transpose()?;
    let ttl = ttl.map(|time| i64::try_from(time.as_secs()).unwrap_or(i64::MAX));

    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let keys = || match (&words[1..], &flags[..]) {
        ([key], []) => Ok(Keys::from(key)),
        ([key], ["--prefix"]) => Ok(Keys::prefix(key)),
        // As in etcdctl, an empty end means one key, and a zero byte means no end. An empty key is
        // passed on as a single key, which the server rejects.
        ([key, []] | [key @ [], _], []) => Ok(Keys::from(key)),
        ([key], ["--from-key"]) | ([key, [0]], []) => Ok(Keys::starting_at(key)),
        ([key, end], []) => Ok(Keys::between(key, end)),
        _ => Err(RANGE_FORMS),
    };

    Ok(match (&words[..], &flags[..]) {
        ([b"put", key, value], []) => {
            PutRequest { lease, ttl, ..PutRequest::new(key, value.to_vec()) }.into()
        }
        ([b"put", key], ["--ignore-value"]) => {
            PutRequest { lease, ttl, ignore_value: true, ..PutRequest::new(key, "") }.into()
        }
        ([b"put", ..], _) => {
            return Err(
                "write put KEY VALUE [--lease=ID|--ttl=TIME], and a value with spaces in quotes"
                    .into(),
            );
        }
        ([b"add", key, amount], []) => {
            let amount = parse_number(amount).ok_or("the amount is not a 64-bit integer")?;
            AddRequest { ttl, ..AddRequest::new(key, amount) }.into()
        }
        ([b"add", ..], _) => return Err("write add KEY AMOUNT [--ttl=TIME]".into()),
        ([b"renew", key], []) => RenewRequest::new(key).into(),
        ([b"renew", ..], _) => return Err("write renew KEY".into()),
        ([b"get", ..], _) => RangeRequest { keys_only, ..RangeRequest::new(keys()?) }.into(),
        // An empty key usually comes from an unset variable. With `--prefix` or `--from-key`, it
        // would delete all keys.
        ([b"del", [], ..], _) => {
            return Err(
                r#"the key is empty; to remove all keys, write del "\x00" --from-key"#.into()
            );
        }
        ([b"del", ..], _) => DeleteRangeRequest::new(keys()?).into(),
        _ => return Err(OPERATION_FORMS.into()),
    })
}

/// Splits an operation into its verb and operands, and its flags. Words after `--` are never flags.
fn arguments(line: &str) -> Result<(Vec<Vec<u8>>, Vec<&str>), String> {
    let has_value = line.starts_with("put") || line.starts_with("add");
    let required = if has_value { 3 } else { 2 };
    let is_flag = |word: &str| match word {
        _ if word.starts_with(TTL_FLAG) => has_value,
        _ if line.starts_with("put") => word == "--ignore-value" || word.starts_with(LEASE_FLAG),
        "--keys-only" => line.starts_with("get"),
        _ => word == "--prefix" || word == "--from-key",
    };

    let mut words = Vec::new();
    let mut flags = Vec::new();
    let mut takes_flags = true;
    for word in split(line, b"\"'") {
        match word {
            "--" if takes_flags => takes_flags = false,
            _ if takes_flags && is_flag(word) => flags.push(word),
            _ if word.starts_with('#') && words.len() >= required => break,
            // In `get KEY END` and `del KEY END`, this word is END. Reject it if it starts with a
            // dash, even a typographic one, because a mistyped flag such as `--prefx` would
            // otherwise be taken as the end of a key range.
            _ if takes_flags && words.len() == 2 && !has_value => {
                if let Some(mark) = typography::leading_dash(word) {
                    return Err(typography::error_message(word, mark));
                }
                let end = bytes_of(word)?;
                if end.starts_with(b"-") {
                    return Err(RANGE_FORMS.to_owned());
                }
                words.push(end);
            }
            _ => words.push(bytes_of(word)?),
        }
    }
    Ok((words, flags))
}

fn print_plain(
    printer: &mut OutputPrinter<impl Write>,
    responses: impl Iterator<Item = Response>,
) -> Result<(), CliError> {
    for response in responses {
        match response {
            Response::ResponseRange(range) => {
                for pair in &range.kvs {
                    let key = escape(&pair.key);
                    let value = escape(&pair.value);
                    printer.line(format_args!("{key}\t{value}"))?;
                }
            }
            Response::ResponseDeleteRange(range) => {
                printer.line(format_args!("{} deleted", range.deleted))?;
            }
            Response::ResponseAdd(add) => printer.line(format_args!("{}", add.sum))?,
            Response::ResponseRenew(renewal) => {
                printer.line(format_args!("{} renewed", u8::from(renewal.ttl > 0)))?;
            }
            Response::ResponsePut(_) | Response::ResponseTxn(_) => {
                printer.line(format_args!("OK"))?;
            }
        }
    }
    Ok(())
}

fn json_result(response: &Response) -> serde_json::Value {
    match response {
        Response::ResponseRange(range) => range.kvs.iter().map(json_pair).collect(),
        Response::ResponseDeleteRange(range) => serde_json::json!({"deleted": range.deleted}),
        Response::ResponseAdd(add) => serde_json::json!({"sum": add.sum}),
        Response::ResponseRenew(renewal) => {
            serde_json::json!({"exists": renewal.exists, "ttl": renewal.ttl})
        }
        Response::ResponsePut(_) | Response::ResponseTxn(_) => serde_json::json!({}),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use mokv_client::etcdserverpb::request_op::Request;

    use super::*;

    #[test]
    fn a_transaction_has_three_parts() {
        let text = "mod(\"a b\") > \"7\"\nval(\"c\") = \"x y\"\n\nput c 'new value'\ndel d --prefix\n\nget c\n";
        let request = parse(text).expect("it is valid");
        assert_eq!([&request.compare[0].key[..], &request.compare[1].key], [&b"a b"[..], b"c"]);
        assert_eq!(request.compare[0].target_union, Some(TargetUnion::ModRevision(7)));
        assert_eq!(request.compare[1].target_union, Some(TargetUnion::Value("x y".into())));
        assert_eq!((request.success.len(), request.failure.len()), (2, 1));
        let Some(Request::RequestDeleteRange(delete)) = &request.success[1].request else {
            panic!("the second operation deletes");
        };
        assert_eq!((&delete.key[..], &delete.range_end[..]), (&b"d"[..], &b"e"[..]));
    }

    fn request(line: &str) -> Request {
        operation(line).expect(line).request.expect("it has a request")
    }

    #[test]
    fn a_value_has_the_same_bytes_as_in_etcdctl() {
        for (written, stored) in [
            (r#"{"x":"y"}"#, &br#"{"x":"y"}"#[..]),
            (r#"'{"x": "y\n"}'"#, br#"{"x": "y\n"}"#),
            (r#""{\"x\": 1}""#, br#"{"x": 1}"#),
            (r#""a\n\t\\\xff\101\u00f6ö""#, b"a\n\t\\\xffA\xc3\xb6\xc3\xb6"),
            (r"C:\new\dir", br"C:\new\dir"),
            ("it's", b"it's"),
            ("#fff", b"#fff"),
            ("v # it's a comment", b"v"),
            ("\"\"", b""),
            ("-- -5", b"-5"),
            // etcdctl rejects or truncates these.
            ("-5", b"-5"),
            (r"'it'\''s so'", b"it's so"),
            (r#""C:\dir""#, br"C:\dir"),
        ] {
            let put = PutRequest { key: "k".into(), value: stored.into(), ..PutRequest::default() };
            assert_eq!(request(&format!("put k {written}")), Request::RequestPut(put), "{written}");
        }
    }

    #[test]
    fn ranges_and_comparisons_are_written_as_in_etcdctl() {
        for (line, end) in [
            ("del --prefix a", "b"),
            ("del a c", "c"),
            ("del a --from-key", "\0"),
            ("del a # c", ""),
            ("del -- a --prefix", "--prefix"),
            ("del a -- -", "-"),
        ] {
            let delete =
                DeleteRangeRequest { key: "a".into(), range_end: end.into(), prev_kv: false };
            assert_eq!(request(line), Request::RequestDeleteRange(delete), "{line}");
        }
        assert_matches!(request("put a b --lease=1f"), Request::RequestPut(put) if put.lease == 31);
        let keys = request("get a --prefix --keys-only");
        assert_matches!(keys, Request::RequestRange(get) if get.keys_only && get.range_end == "b");
        let compare = comparison(r#"val("a) \x41") = `b \n` # why"#).expect("it is valid");
        assert_eq!(compare.key, "a) A");
        assert_eq!(compare.target_union, Some(TargetUnion::Value(r"b \n".into())));
    }

    #[test]
    fn counters_and_keys_that_expire_have_operations() {
        let minute = Duration::from_mins(1);
        let text = "number(n) < -5\n\nadd n -7 --ttl=1m # why\nput k v --ttl=60\n\nrenew k\n";
        let expected = TxnRequest::new()
            .when(Compare::number("n").less_than(-5))
            .then(AddRequest::new("n", -7).with_ttl(minute))
            .then(PutRequest::new("k", "v").with_ttl(minute))
            .otherwise(RenewRequest::new("k"));
        assert_eq!(parse(text), Ok(expected));
    }

    #[test]
    fn typographic_marks_are_rejected_outside_of_straight_quotes() {
        for (text, cause) in [
            ("create(“k”) = \"0\"", "U+201C"),
            ("value(“my key”) = \"v\"", "write a comparison"),
            ("value(\"k\") = ‘v’", "U+2018"),
            ("value(k\u{200b}) = v", "U+200B"),
            ("mod(\"k\") > \"−1\"", "is not a number"),
            ("\ndel a —prefix", "U+2014"),
            ("\ndel a –préfixe", "U+2013"),
            ("\ndel a\u{a0}--prefix", "U+00A0"),
            ("\nget “my key”", "U+201C"),
            ("\nput k \"v”", "a quote is not closed"),
            ("\nput k —ignore-value", "U+2014"),
            ("\nput k {“x”:1}", "U+201C"),
        ] {
            let error = parse(text).expect_err(text);
            let line = format!("line {}: ", text.lines().count());
            assert!(error.starts_with(&line) && error.contains(cause), "{error}");
        }
        for (written, stored) in
            [("'“v”'", "“v”"), ("\"—a\u{a0}b\"", "—a\u{a0}b"), ("l’été # “—”", "l’été")]
        {
            let put =
                PutRequest { key: "ö".into(), value: stored.into(), ..PutRequest::default() };
            assert_eq!(request(&format!("put ö {written}")), Request::RequestPut(put));
        }
    }

    #[test]
    fn a_comment_moves_no_operation_to_another_part() {
        for text in ["c(k) = 0\n\n# then\n\nput k v", "# about\n\n# then\n# so\n\n# put\nput k v"] {
            assert!(parse(text).expect_err(text).starts_with("line 3: a comment"), "{text}");
        }
        for (text, counts) in [
            ("c(k) = 0\n# if\n\n# then\nput k v\n# done\n\n# else\nget k\n\n# end\n\n", (1, 1)),
            ("c(k) = 0\n\n\n# else\nput k v", (0, 1)),
            ("# if\rc(k) = 0\r\rput k v\r", (1, 0)),
            ("# no comparison\n\nput k v\n\n# nothing else\n\n", (1, 0)),
        ] {
            let request = parse(text).expect(text);
            assert_eq!((request.success.len(), request.failure.len()), counts, "{text}");
        }
    }

    #[test]
    fn an_error_names_the_line() {
        for line in [
            "mod(a)",
            "mod(a) = x",
            "size(a) = 1",
            "mod(a) ~ 1",
            "\nput a",
            "\nput a {\"x\":\"y z\"}",
            "\nput a \"{\"x\":\"y\"}\"",
            "\nput a b --lease=xyz",
            "\nput a b --ttl=0",
            "\nadd a",
            "\nadd a 1.5",
            "\nadd a 1 --lease=1",
            "\nrenew a --prefix",
            "\nget a --ttl=1",
            "\ndel a --prefx",
            "\ndel '' --prefix",
            "\ndel \"\" --from-key",
            "\nget 'a",
            "\n\n\nget a",
        ] {
            let error = parse(line).expect_err(line);
            assert!(error.contains(&format!("{:?}", line.trim())), "{error}");
        }
    }
}
