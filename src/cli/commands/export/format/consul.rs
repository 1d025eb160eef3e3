//! Parses the entries of a JSON array in the format of `consul kv export`, for `mokv import`.
//!
//! Consul's own import matches field names in any case, ignores unknown fields, and always decodes
//! base64, so it also accepts the response of Consul's HTTP API. But other programs write similar
//! arrays with plain text values, and a word such as `true` is valid base64. To avoid decoding text
//! by accident, an entry is accepted only if its fields show the encoding:
//!
//! | entry | accepted value |
//! |---|---|
//! | only the fields of `consul kv export` | any base64 |
//! | other spellings or extra fields, as from the HTTP API | base64 that decodes to text |
//! | without `flags` | none: the entry is rejected |

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{ImportEntry, KeyCounter, TextEncoding, checked_entry, decode, etcdctl};
use crate::cli::quoting::{display_name, quote};

const CONSUL_EXPORT_FIELDS: [&str; 5] = ["key", "flags", "value", "namespace", "partition"];
/// The fields that only the lines of `mokv export` have.
const MOKV_EXPORT_FIELDS: [&str; 3] = ["encoding", "key_encoding", "ttl"];
/// The `jq` filters that error messages recommend, for base64 values and for text values. Both
/// produce the format of `consul kv export`, and leave out the keys that a session has locked.
const JQ_FROM_BASE64: &str = "\
map(with_entries(.key |= ascii_downcase) | select((.session // \"\") == \"\") | \
{key, flags: (.flags // 0), value, namespace, partition})";
const JQ_FROM_TEXT: &str = "\
map(with_entries(.key |= ascii_downcase) | select((.session // \"\") == \"\") | {key, flags: (.flags // 0), \
value: ([.value] | join(\"\") | @base64), namespace, partition})";

#[derive(Deserialize)]
struct ConsulFields {
    key: String,
    flags: Option<f64>,
    value: Option<String>,
    namespace: Option<String>,
    partition: Option<String>,
    /// The session that holds a lock on the key. Only Consul's HTTP API reports it.
    session: Option<String>,
}

/// Parses Consul's entries, and tracks the data that was dropped from them, across all arrays of
/// the input.
#[derive(Default)]
pub(super) struct ConsulParser {
    /// Counts the keys whose `flags` (a number that Consul stores with each key) is not 0. etcd's
    /// data model has no such field, so the import drops it and tells the user.
    flagged: KeyCounter,
    /// Counts the keys that were skipped because a session has locked them.
    locked: KeyCounter,
    /// The namespace and the partition of the first entry. All other entries must have the same
    /// ones.
    scope: Option<[String; 2]>,
}

impl ConsulParser {
    /// Parses one entry of the array. Returns `None` for a key that a session has locked: the
    /// session is not imported, so the lock would never be released.
    pub(super) fn parse_entry(
        &mut self,
        object: Map<String, Value>,
    ) -> Result<Option<ImportEntry>, String> {
        let is_exported = object.keys().all(|name| CONSUL_EXPORT_FIELDS.contains(&name.as_str()));
        let object = with_lowercase_names(object)?;
        let has = |name: &str| object.contains_key(name);
        if etcdctl::KEY_VALUE_FIELDS.into_iter().any(has) {
            return Err(etcdctl::BARE_KEYS_MESSAGE.to_owned());
        }
        if MOKV_EXPORT_FIELDS.into_iter().any(has) {
            return Err("these are lines of an export; take them out with `jq -c '.[]'`".to_owned());
        }

        // Treat a missing `value` as empty only if all fields of the entry are those of
        // `consul kv export`. Otherwise the value may be in a field with another name, and the key
        // would be imported empty by mistake.
        if !has("key") || !has("value") && !is_exported {
            return Err("an entry needs the fields key and value".to_owned());
        }
        if !has("flags") {
            // Without `flags`, the entry is not from Consul, so its value may be text or base64.
            // Suggest a `jq` filter for each case. If the entry has no unknown fields, the array
            // may hold lines of `mokv export`, so for text suggest `.[]`, which only unwraps the
            // array. The usual filter, `JQ_FROM_TEXT`, would drop the `encoding` and `lease` fields
            // of such lines.
            let advice = conversion_advice(if is_exported { ".[]" } else { JQ_FROM_TEXT });
            return Err(format!("without Consul's field flags, the encoding is unknown; {advice}"));
        }

        let ConsulFields { key, flags, value, namespace, partition, session } =
            serde_json::from_value(object.into())
                .map_err(|error| display_name(error.to_string()))?;
        let value = match decode(value.unwrap_or_default(), Some(TextEncoding::Base64)) {
            Ok(value) if is_exported || is_text(&value) => value,
            Err(problem) if is_exported => return Err(format!("{problem} in {}", quote(key))),
            _ => {
                let advice = conversion_advice(JQ_FROM_TEXT);
                return Err(format!("the value of {} may not be base64; {advice}", quote(key)));
            }
        };
        let entry = checked_entry(key.into(), value)?;

        let non_empty = |name: Option<String>| name.filter(|name| !name.is_empty());
        let scope = [namespace, partition].map(|name| non_empty(name).unwrap_or("default".into()));
        if *self.scope.get_or_insert_with(|| scope.clone()) != scope {
            return Err("keys of several namespaces or partitions could overwrite each other; \
                        import one at a time"
                .into());
        }

        if non_empty(session).is_some() {
            self.locked.add(&entry.key);
            return Ok(None);
        }
        if flags.is_some_and(|flags| flags != 0.0) {
            self.flagged.add(&entry.key);
        }
        Ok(Some(entry))
    }

    /// Returns a message for each kind of data that was dropped so far: flags, locked keys, the
    /// namespace and the partition.
    pub(super) fn describe_dropped(&self) -> impl Iterator<Item = String> {
        let flags = self.flagged.describe().map(|keys| format!("Consul's flags of {keys}"));
        let names = self.scope.iter().flatten().zip(["namespace", "partition"]);
        let names = names.filter(|(name, _)| *name != "default");
        let locked = self.locked.describe().map(|keys| format!("{keys}: a session holds the lock"));
        flags
            .into_iter()
            .chain(locked)
            .chain(names.map(|(name, kind)| format!("Consul's {kind} {}", quote(name))))
    }
}

/// Returns advice that names two `jq` commands: one for base64 values, and one with the filter
/// `from_text` for text values.
fn conversion_advice(from_text: &str) -> String {
    format!(
        "if the values are base64, convert the file with `jq -c '{JQ_FROM_BASE64}'`, and if they are text, with \
         `jq -c '{from_text}'`"
    )
}

fn with_lowercase_names(object: Map<String, Value>) -> Result<Map<String, Value>, String> {
    let mut lowered = Map::new();
    for (name, value) in object {
        if lowered.insert(name.to_ascii_lowercase(), value).is_some() {
            return Err(format!("an entry has the field {} in two spellings", quote(name)));
        }
    }
    Ok(lowered)
}

fn is_text(value: &Bytes) -> bool {
    let is_binary = |character: char| character.is_control() && !character.is_ascii_whitespace();
    str::from_utf8(value).is_ok_and(|text| !text.contains(is_binary))
}
