//! Keeps a server with the data that it wrote when its settings were read in another way.
//!
//! Release 0.2 gave YAML scalars their types, so `data-dir: 2024.10` meant `2024.1`. It also took
//! curly quotes for a part of the path. A member's name needs no such care: its identity is the id
//! in its data directory, and the leader records a new name.

use super::layer::{ConfigError, Given, Layer};
use crate::cli::input::values::is_in_use;

/// Replaces the data directory by its former reading, if only that holds data. Returns the problems
/// to warn of, each with its remedy.
pub(super) fn keep_data(layer: &mut Layer) -> Result<Vec<(String, String)>, ConfigError> {
    let mut warnings = Vec::new();
    if let Some(Given { text, origin, former: Some(old) }) = layer.get_mut("data-dir") {
        match (is_in_use(old), is_in_use(text)) {
            (true, true) => {
                let problem = format!(
                    "both {text} and {old}, as release 0.2 read this value, hold data; write the \
                     one that is meant in quotes"
                );
                return Err(ConfigError::BadValue { origin: origin.clone(), problem });
            }
            (true, false) => {
                warnings.push((
                    format!("{origin}: using {old} instead of {text}, because release 0.2 read the value so and it holds data"),
                    "write the value that is meant in quotes".to_owned(),
                ));
                text.clone_from(old);
            }
            (false, _) => {}
        }
    }
    if let Some(Given { text, origin, former: Some(old) }) = layer.get("node-name")
        && layer.get("data-dir").is_some_and(|dir| is_in_use(&dir.text))
    {
        warnings.push((
            format!(
                "{origin}: the name is {text}; a member that release 0.2 named {old} is renamed"
            ),
            "write the value that is meant in quotes".to_owned(),
        ));
    }
    Ok(warnings)
}
