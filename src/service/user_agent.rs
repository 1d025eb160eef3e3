//! Recognizes the clients that need answers of their own, by the header `user-agent`.
//!
//! The rows match in different ways, and each way is released: another would change some client's answers.

use strum::VariantArray;

/// Gives a quirk to each client that matches.
const CLIENTS: [(Pattern, Quirk); 9] = [
    (Pattern::Product("grpc-go/"), Quirk::DropsCancelReasons),
    (Pattern::Product("grpc-go/"), Quirk::FailsOverByText),
    (Pattern::Product("grpc-go/"), Quirk::KeepsServerList),
    (Pattern::Product("mokv/"), Quirk::ChecksLineage),
    (Pattern::Product("tonic/"), Quirk::ShowsErrorText),
    (Pattern::Anywhere("tonic/"), Quirk::LimitsSmallFrames),
    (Pattern::Anywhere("grpc"), Quirk::AcceptsDetails),
    (Pattern::Anywhere("connect-"), Quirk::AcceptsDetails),
    // A library puts its name after the program's, so a shortened agent may have lost it.
    (Pattern::Shortened, Quirk::AcceptsDetails),
];

/// A behaviour of a client that changes its answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub enum Quirk {
    /// The client closes an established watch without the server's reason.
    DropsCancelReasons,
    /// After a lost majority, the client tries another member only if the error omits the cause.
    FailsOverByText,
    /// The client may be the Go program's, which calls `GetServers` again only when a connection breaks.
    KeepsServerList,
    /// The client reads past revisions to notice a cluster that has gone back, and learns from a compacted watch how far
    /// back a history reaches. Below the compaction, it can do neither.
    ChecksLineage,
    /// The client shows the text of an error, and does not compare it with etcd's.
    ShowsErrorText,
    /// The client ends the connection if many small frames are unread.
    LimitsSmallFrames,
    /// The client accepts the details of an error in the trailers.
    AcceptsDetails,
}

const _: () = assert!(Quirk::VARIANTS.len() <= u8::BITS as usize);

#[derive(Clone, Copy)]
enum Pattern {
    /// A word of the kept part begins with this text.
    Product(&'static str),
    /// The kept part has this text, in any case.
    Anywhere(&'static str),
    /// The kept part has the greatest length.
    Shortened,
}

/// The start of a client's header, and its quirks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserAgent {
    kept: Vec<u8>,
    /// One bit for each [`Quirk`].
    quirks: u8,
}

impl UserAgent {
    /// The most bytes of the header that are kept.
    pub const MAX_BYTES: usize = 128;

    /// Classifies the client that has sent `header`.
    #[must_use]
    pub fn new(header: impl AsRef<[u8]>) -> UserAgent {
        let header = header.as_ref();
        let rows = CLIENTS.iter().filter(|(pattern, _)| pattern.matches(header));
        let quirks = rows.fold(0, |bits, (_, quirk)| bits | (1 << *quirk as u8));
        UserAgent { kept: kept_part(header).to_vec(), quirks }
    }

    /// Returns whether the client has a quirk.
    #[must_use]
    pub fn has(&self, quirk: Quirk) -> bool {
        self.quirks & (1 << quirk as u8) != 0
    }

    /// Returns whether `header` has the same kept part.
    #[must_use]
    pub fn is(&self, header: &[u8]) -> bool {
        self.kept == kept_part(header)
    }

    /// Returns the kept part of the header.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.kept
    }
}

impl Pattern {
    fn matches(self, header: &[u8]) -> bool {
        let kept = kept_part(header);
        match self {
            Pattern::Product(text) => {
                kept.split(|byte| *byte == b' ').any(|word| word.starts_with(text.as_bytes()))
            }
            Pattern::Anywhere(text) => {
                kept.windows(text.len()).any(|window| window.eq_ignore_ascii_case(text.as_bytes()))
            }
            Pattern::Shortened => kept.len() == UserAgent::MAX_BYTES,
        }
    }
}

fn kept_part(header: &[u8]) -> &[u8] {
    &header[..header.len().min(UserAgent::MAX_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::Quirk::*;
    use super::*;

    #[test]
    fn each_client_keeps_its_released_quirks() {
        let long = "a".repeat(UserAgent::MAX_BYTES);
        let cut_off = format!("{long} grpc-go/1.83.2");
        let go = [DropsCancelReasons, FailsOverByText, KeepsServerList, AcceptsDetails];
        let clients: &[(&str, &[Quirk])] = &[
            ("", &[]),
            ("curl/8.14.1", &[]),
            ("grpc-go/1.83.2", &go),
            ("app/1 grpc-go/1.83.2", &go),
            ("my-grpc-go/1", &[AcceptsDetails]),
            ("gRPC-Go/1", &[AcceptsDetails]),
            ("grpc-python/1.76.0 grpc-c/51.0.0 (linux; chttp2)", &[AcceptsDetails]),
            ("connect-go/1.19.0", &[AcceptsDetails]),
            ("tonic/0.14.2", &[ShowsErrorText, LimitsSmallFrames]),
            ("app/1 tonic/0.14.2", &[ShowsErrorText, LimitsSmallFrames]),
            ("Tectonic/1", &[LimitsSmallFrames]),
            (&long[1..], &[]),
            (&long, &[AcceptsDetails]),
            (&cut_off, &[AcceptsDetails]),
        ];

        for (header, expected) in clients {
            let agent = UserAgent::new(header);
            let found = Quirk::VARIANTS.iter().copied().filter(|quirk| agent.has(*quirk));

            assert_eq!(Vec::from_iter(found), *expected, "{header}");
            assert!(agent.is(header.as_bytes()) && !agent.is(b"other"), "{header}");
        }
    }
}
