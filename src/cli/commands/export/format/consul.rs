//! Parses the entries of a JSON array in the format of `consul kv export`, for `mokv import`.
//!
//! Consul's own import matches field names in any case, ignores unknown fields, and always decodes base64, so it also accepts the response of Consul's HTTP API. But other programs write similar arrays with plain text values, and a word such as `true` is valid base64. To avoid decoding text by accident, an entry is accepted only if its fields show the encoding:
//!
//! | entry | accepted value |
//! |---|---|
//! | only the fields of `consul kv export` | any base64 |
//! | other spellings or extra fields, as from the HTTP API | base64 that decodes to text |
//! | without `flags` | none: the entry is rejected |

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{Encoding, Entry, Tally, checked, decode, etcdctl};
use crate::cli::quoting::{quote, shown};

const EXPORTED_FIELDS: [&str; 5] = ["key", "flags", "value", "namespace", "partition"];
/// The fields that only the lines of `mokv export` have.
const OWN_FIELDS: [&str; 3] = ["encoding", "key_encoding", "ttl"];
/// The `jq` filters that error messages recommend, for base64 values and for text values. Both produce the format of `consul kv export`, and leave out the keys that a session has locked.
const FROM_BASE64: &str = "\
map(with_entries(.key |= ascii_downcase) | select((.session // \"\") == \"\") | \
{key, flags: (.flags // 0), value, namespace, partition})";
const FROM_TEXT: &str = "\
map(with_entries(.key |= ascii_downcase) | select((.session // \"\") == \"\") | {key, flags: (.flags // 0), \
value: ([.value] | join(\"\") | @base64), namespace, partition})";

#[derive(Deserialize)]
struct Fields {
    key: String,
    flags: Option<f64>,
    value: Option<String>,
    namespace: Option<String>,
    partition: Option<String>,
    /// The session that holds a lock on the key. Only Consul's HTTP API reports it.
    session: Option<String>,
}

/// Parses Consul's entries, and tracks the data that was dropped from them, across all arrays of the input.
#[derive(Default)]
pub(super) struct Consul {
    /// Counts the keys with non-zero flags, which an import cannot store.
    flagged: Tally,
    /// Counts the keys that were skipped because a session has locked them.
    held: Tally,
    /// The namespace and the partition of the first entry. All other entries must have the same ones.
    scope: Option<[String; 2]>,
}

impl Consul {
    /// Parses one entry of the array. Returns `None` for a key that a session has locked: the session is not imported, so the lock would never be released.
    pub(super) fn read(&mut self, object: Map<String, Value>) -> Result<Option<Entry>, String> {
        let is_exported = object.keys().all(|name| EXPORTED_FIELDS.contains(&name.as_str()));
        let object = in_lower_case(object)?;
        let has = |name: &str| object.contains_key(name);
        if etcdctl::OWN_FIELDS.into_iter().any(has) {
            return Err(etcdctl::WITHOUT_RESPONSE.to_owned());
        }
        if OWN_FIELDS.into_iter().any(has) {
            return Err("these are lines of an export; take them out with `jq -c '.[]'`".to_owned());
        }

        // A missing value means an empty one only in the format of `consul kv export`. If the entry has other fields, one of them might hold the value.
        if !has("key") || !has("value") && !is_exported {
            return Err("an entry needs the fields key and value".to_owned());
        }
        if !has("flags") {
            // Later entries may be lines of `mokv export`, so if possible advise only unwrapping the array. The text filter would drop their encodings and leases.
            let advice = either_encoding(if is_exported { ".[]" } else { FROM_TEXT });
            return Err(format!("without Consul's field flags, the encoding is unknown; {advice}"));
        }

        let Fields { key, flags, value, namespace, partition, session } =
            serde_json::from_value(object.into()).map_err(|error| shown(error.to_string()))?;
        let value = match decode(value.unwrap_or_default(), Some(Encoding::Base64)) {
            Ok(value) if is_exported || is_text(&value) => value,
            Err(problem) if is_exported => return Err(format!("{problem} in {}", quote(key))),
            _ => {
                let advice = either_encoding(FROM_TEXT);
                return Err(format!("the value of {} may not be base64; {advice}", quote(key)));
            }
        };
        let entry = checked(key.into(), value)?;

        let named = |name: Option<String>| name.filter(|name| !name.is_empty());
        let scope = [namespace, partition].map(|name| named(name).unwrap_or("default".into()));
        if *self.scope.get_or_insert_with(|| scope.clone()) != scope {
            return Err("keys of several namespaces or partitions could overwrite each other; \
                        import one at a time"
                .into());
        }

        if named(session).is_some() {
            self.held.add(&entry.key);
            return Ok(None);
        }
        if flags.is_some_and(|flags| flags != 0.0) {
            self.flagged.add(&entry.key);
        }
        Ok(Some(entry))
    }

    /// Returns a message for each kind of data that was dropped so far: flags, locked keys, the namespace and the partition.
    pub(super) fn dropped(&self) -> impl Iterator<Item = String> {
        let flags = self.flagged.describe().map(|keys| format!("Consul's flags of {keys}"));
        let names = self.scope.iter().flatten().zip(["namespace", "partition"]);
        let names = names.filter(|(name, _)| *name != "default");
        let held = self.held.describe().map(|keys| format!("{keys}: a session holds the lock"));
        flags
            .into_iter()
            .chain(held)
            .chain(names.map(|(name, kind)| format!("Consul's {kind} {}", quote(name))))
    }
}

fn either_encoding(from_text: &str) -> String {
    format!(
        "if the values are base64, convert the file with `jq -c '{FROM_BASE64}'`, and if they are text, with \
         `jq -c '{from_text}'`"
    )
}

fn in_lower_case(object: Map<String, Value>) -> Result<Map<String, Value>, String> {
    let mut lowered = Map::new();
    for (name, value) in object {
        if lowered.insert(name.to_ascii_lowercase(), value).is_some() {
            return Err(format!("an entry has the field {} in two spellings", quote(name)));
        }
    }
    Ok(lowered)
}

fn is_text(value: &Bytes) -> bool {
    let is_binary = |it: char| it.is_control() && !it.is_ascii_whitespace();
    str::from_utf8(value).is_ok_and(|text| !text.contains(is_binary))
}
