//! Names the place of a mistake in a YAML file.
//!
//! The parser tells a line only in its errors. So the text is read again, by a visitor that fails at the place.

use std::fmt::{self, Display};

use serde::de::{self, DeserializeSeed, Deserializer, Error as _, IgnoredAny, Visitor};

use crate::cli::quoting::shown;

/// The keys that lead to a value. An item of a list has its number, from 1.
#[derive(Clone, Debug, Default)]
pub(super) struct Place(Vec<String>);

#[derive(Debug)]
pub(super) struct Mistake {
    place: Place,
    problem: String,
}

impl Place {
    pub(super) fn at(&self, key: impl Display) -> Place {
        Place(self.0.iter().cloned().chain([key.to_string()]).collect())
    }

    pub(super) fn mistake(&self, problem: impl Display) -> Mistake {
        Mistake { place: self.clone(), problem: problem.to_string() }
    }
}

impl Mistake {
    /// Returns the line in `yaml`, the keys and the problem.
    pub(super) fn describe(self, yaml: &[u8]) -> String {
        let Mistake { place: Place(keys), problem } = self;
        if keys.is_empty() {
            return problem;
        }
        let error = Descend(&keys).deserialize(serde_norway::Deserializer::from_slice(yaml)).err();
        let line = error.and_then(|error| Some(format!("line {}: ", error.location()?.line())));
        format!("{}{}: {problem}", line.unwrap_or_default(), shown(keys.join(".")))
    }
}

/// Follows keys as far as they exist, and fails there.
struct Descend<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for Descend<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Descend<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list or a mapping")
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if let [number, rest @ ..] = self.0 {
            for _ in 1..number.parse().unwrap_or(1_usize) {
                items.next_element::<IgnoredAny>()?.ok_or_else(|| A::Error::custom("here"))?;
            }
            items.next_element_seed(Descend(rest))?;
        }
        Err(A::Error::custom("here"))
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while let Some(is_next) = entries.next_key_seed(NextKey(self.0))? {
            if is_next {
                return entries.next_value_seed(Descend(&self.0[1..]));
            }
            entries.next_value::<IgnoredAny>()?;
        }
        Err(A::Error::custom("here"))
    }
}

/// Compares a key with the first of these. Fails at the last one, whose value may begin on a later line.
struct NextKey<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for NextKey<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for NextKey<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: de::Error>(self, key: &str) -> Result<bool, E> {
        match self.0 {
            [last] if last == key => Err(E::custom("here")),
            keys => Ok(keys.first().is_some_and(|next| next == key)),
        }
    }
}
