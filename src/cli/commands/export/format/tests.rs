//! Tests the parsing of the formats that `mokv import` reads.

use std::io;

use super::*;

const ENTRY: &str = r#"{"key":"k","flags":0,"value":"dg=="}"#;
const RESPONSE: &str = concat!(
    r#"{"header":{"cluster_id":18446744073709551615,"revision":4},"kvs":["#,
    r#"{"key":"ZQ==","create_revision":2,"mod_revision":2,"version":1},"#,
    r#"{"key":"YQ==","create_revision":4,"mod_revision":4,"version":1,"value":"Yg=="},"#,
    r#"{"key":"bA==","version":1,"value":"dg==","lease":7}],"count":3}"#,
);

fn read(input: impl Read) -> Result<Vec<ImportEntry>, String> {
    ImportReader::new(input).collect()
}

fn permanent(key: &'static str, value: impl Into<Bytes>) -> ImportEntry {
    ImportEntry { key: key.into(), value: value.into(), expiry: None }
}

#[test]
fn only_the_line_of_a_leased_key_has_its_expiry() {
    let pair = KeyValue { key: "k".into(), value: "v".into(), mod_revision: 7, ..<_>::default() };
    let start = r#"{"key":"k","value":"v","encoding":"utf8","revision":7"#;
    for (expiry, end) in [
        (None, "}"),
        (Some(LeaseExpiry::live(-2, 60, 9, false)), r#","lease":"fffffffffffffffe","ttl":9}"#),
        (Some(LeaseExpiry::ended(-2)), r#","lease":"fffffffffffffffe","ttl":0}"#),
        (
            Some(LeaseExpiry::live(-2, 60, 0, true)),
            r#","lease":"fffffffffffffffe","ttl":1,"key_ttl":60}"#,
        ),
    ] {
        let pair = KeyValue { lease: expiry.map_or(0, |it| it.lease), ..pair.clone() };
        let text = serde_json::to_string(&ExportLine::new(&pair, expiry)).unwrap();
        assert_eq!(text, format!("{start}{end}"));
        assert_eq!(read(text.as_bytes()), Ok(vec![ImportEntry { expiry, ..permanent("k", "v") }]));
    }

    // A stale read does not return the remaining time of a lease. Its line has a lease but no ttl,
    // and must not be imported as a key that never expires.
    let text =
        serde_json::to_string(&ExportLine::new(&KeyValue { lease: 2, ..pair }, None)).unwrap();
    assert!(read(text.as_bytes()).is_err(), "{text}");
}

#[test]
fn byte_order_marks_comments_empty_lines_and_a_trailing_comma_are_skipped() {
    let text =
        "\u{feff}# keys\r\n\r\n\u{feff} {\"value\": \" #\", \"key\": \"k\", \"revision\": 5.0},";
    assert_eq!(read(text.as_bytes()), Ok(vec![permanent("k", " #")]));
}

#[test]
fn an_error_names_the_line_and_the_cause() {
    for (line, cause) in [
        (r#"{"key":"k"}"#, "missing field `value`"),
        (r#"{"key":"k","value":1.10}"#, "expected a string"),
        (r#"{"key":"k","value":"v","ttl_s":2}"#, "unknown field"),
        (r#"{"key":"k","value":"?","encoding":"base64"}"#, "invalid base64"),
        (r#"{"key":"","value":"v"}"#, "the key has 0 bytes"),
        (r#"{"key":"k","value":"v","lease":"1f"}"#, "give both lease and a ttl"),
        (r#"{"key":"k","value":"v","lease":"1f","ttl":9000000001}"#, "give both lease and a ttl"),
        (r#"{"key":"k","value":"v","key_ttl":60}"#, "give both lease and a ttl"),
        (
            r#"{"key":"k","value":"v","lease":"1f","ttl":9,"key_ttl":8}"#,
            "the key_ttl is 8; give 9 to",
        ),
        (r#"{"key":"k","value":"v","lease":"x","ttl":1}"#, "not a hexadecimal id"),
        (&format!(r#"{{"{}":1}}"#, "x".repeat(9999)), "bytes ...]"),
        ("[server]", "not a JSON object"),
        (&format!(r#"[{ENTRY},{{"namespace":"b",{}]"#, &ENTRY[1..]), "several namespaces"),
    ] {
        let error = read(format!("\n{line}").as_bytes()).expect_err(line);
        assert!(error.starts_with("line 2: ") && error.contains(cause), "{error}");
    }
    assert!(read(io::repeat(b'x')).is_err_and(|error| error.contains("bytes or more")));
}

#[test]
fn concatenated_consul_exports_are_read_and_dropped_data_is_reported() {
    let text = r#"[
        {"key": "app/", "flags": 0, "value": "", "namespace": "web"},
        {
            "key": "app/\u003c]},",
            "flags": 18446744073709551615,
            "value": "AP8=",
            "namespace": "web"
        }
    ]
    [][{"key":"b","flags":1,"value":"dg==","namespace":"web","partition":"default"}]
    {"key":"c","value":"dg=="}"#;
    let expected = [("app/", &b""[..]), ("app/<]},", b"\0\xff"), ("b", b"v"), ("c", b"dg==")];

    let mut pairs = ImportReader::new(text.as_bytes());
    assert_eq!(Vec::from_iter(&mut pairs), expected.map(|(key, value)| Ok(permanent(key, value))));
    assert_eq!(
        Vec::from_iter(pairs.describe_dropped()),
        ["Consul's flags of 2 keys, such as app/<]},", "Consul's namespace \"web\""]
    );
}

#[test]
fn an_array_is_read_entry_by_entry_and_must_be_whole() {
    let text = format!("[{ENTRY},\n{ENTRY}]");
    for len in 1..text.len() {
        assert!(read(&text.as_bytes()[..len]).is_err(), "{len}");
    }

    let endless = text.as_bytes()[..text.len() - 3].chain(io::repeat(0));
    let mut pairs = ImportReader::new(endless);
    assert_eq!(pairs.next(), Some(Ok(permanent("k", "v"))));
    assert!(pairs.next().unwrap().unwrap_err().starts_with("line 2: control character"));
}

#[test]
fn other_formats_are_rejected_with_an_example_line() {
    for (text, cause) in [
        (r#"[["k",0,"dg==",null,null]]"#, "not a JSON object"),
        (&format!("[{ENTRY}{ENTRY}]"), "expected , or ]"),
        (r#"{"head":1}"#, "unknown field `head`"),
        (r#"{"port":"80"}"#, "unknown field `port`"),
        ("{\n\"port\": 80\n}", "does not end on this line"),
        ("port: 80", "YAML"),
        ("PORT=80", ".env"),
    ] {
        let error = read(text.as_bytes()).expect_err(text);
        assert!(error.contains(cause) && error.ends_with(LINE_FORMAT_HINT), "{error}");
    }
}

#[test]
fn the_forms_that_consul_imports_are_read() {
    for (entry, value) in [
        (r#"{"key":"k","flags":0,"value":null}"#, &b""[..]),
        (r#"{"key":"k","flags":null}"#, b""),
        (r#"{"key":"k","flags":0,"value":"AP8A\r\n/w==\n","namespace":""}"#, b"\0\xff\0\xff"),
        (r#"{"LockIndex":0,"Key":"k","Flags":0,"Value":"w7YK","ModifyIndex":9}"#, "ö\n".as_bytes()),
        (r#"{"LockIndex":0,"Key":"k","Flags":0,"Value":null}"#, b""),
        (r#"{"key":"k","flags":0,"value":"dg==","note":["a"]}"#, b"v"),
    ] {
        assert_eq!(
            read(format!("[{entry}]").as_bytes()),
            Ok(vec![permanent("k", value)]),
            "{entry}"
        );
    }
}

#[test]
fn the_output_of_etcdctl_is_read_without_its_leased_keys() {
    let sorted = serde_json::from_str::<serde_json::Value>(RESPONSE).unwrap();
    let of_gateway = RESPONSE.replace(":7", r#":"7""#).replace(":3}", r#":"3"}"#);
    for text in [RESPONSE.to_owned(), format!("{sorted:#}"), of_gateway] {
        let text = format!("{text}\n{{\"header\":{{}}}}{text}\n{{\"key\":\"k\",\"value\":\"v\"}}");
        let mut pairs = ImportReader::new(text.as_bytes());
        let expected = [("e", ""), ("a", "b"), ("e", ""), ("a", "b"), ("k", "v")];
        assert_eq!(
            Vec::from_iter(&mut pairs),
            expected.map(|(key, value)| Ok(permanent(key, value)))
        );
        assert!(String::from_iter(pairs.describe_dropped()).starts_with("2 keys, such as l: "));
    }
}

#[test]
fn the_output_of_etcdctl_is_read_key_by_key_and_must_be_whole() {
    for len in 1..RESPONSE.len() {
        assert!(read(&RESPONSE.as_bytes()[..len]).is_err(), "{len}");
    }

    let start = &RESPONSE[..RESPONSE.find(']').unwrap()];
    let mut pairs = ImportReader::new(start.as_bytes().chain(io::repeat(0)));
    assert_eq!(pairs.nth(1), Some(Ok(permanent("a", "b"))));
    assert!(pairs.next().unwrap().is_err());
}

#[test]
fn an_ambiguous_or_partial_input_yields_no_key() {
    for (text, cause) in [
        (r#"[{"key":"k","value":"test"}]"#, "the encoding is unknown"),
        (r#"[{"Key":"k","Flags":0,"Value":"true"}]"#, "may not be base64"),
        (r#"[{"Key":"k","Flags":0,"Value":"a b"}]"#, "may not be base64"),
        (r#"[{"key":"k","flags":0,"val":"dg=="}]"#, "needs the fields key and value"),
        (r#"[{"key":"k","flags":0,"value":"","Value":"dg=="}]"#, "two spellings"),
        (r#"[{"key":"k","flags":0,"value":8080}]"#, "expected a string"),
        (r#"[{"key":"aw==","value":"dg==","mod_revision":2}]"#, "keys of etcd, in base64"),
        (r#"{"key":"aw==","value":"dg==","mod_revision":2}"#, "keys of etcd, in base64"),
        (ENTRY, "an entry of Consul"),
        (r#"{"header":{},"kvs":[{"key":"aw=="},{"key":"bA=="}]}"#, "--keys-only"),
        (r#"{"more":true,"kvs":[{"key":"aw==","value":"dg=="}]}"#, "--limit"),
        (r#"{"header":{},"count":"2"}"#, "no keys"),
        (r#"{"header":{},"members":[]}"#, "no field \"members\""),
        (r#"{"header":"text"}"#, "expected a map"),
    ] {
        let first = ImportReader::new(text.as_bytes()).next().expect(text);
        assert!(first.as_ref().is_err_and(|error| error.contains(cause)), "{text}: {first:?}");
    }
}

#[test]
fn a_key_that_a_session_of_consul_holds_is_dropped() {
    let entry = |key, session| {
        format!(r#"{{"Key":"{key}","Flags":0,"Value":"aGk=","Session":"{session}"}}"#)
    };
    let text = format!("[{}, {}]", entry("lock", "adf4238a"), entry("free", ""));

    let mut pairs = ImportReader::new(text.as_bytes());
    assert_eq!(Vec::from_iter(pairs.by_ref().map(|entry| entry.unwrap().key)), ["free"]);
    assert_eq!(Vec::from_iter(pairs.describe_dropped()), ["lock: a session holds the lock"]);
}
