//! Recognizes, by the header `user-agent`, the client libraries that need special handling. A
//! *quirk* is a behaviour of such a library to which the server adapts.
//!
//! The patterns deliberately match in different ways: some at the start of a word, and others
//! anywhere and ignoring case. Released servers use exactly these rules, so unifying them would
//! change the responses that some clients get.

use strum::VariantArray;

/// The quirks of known clients. A client has the quirk of every pattern that its user agent
/// matches.
const CLIENTS: [(AgentPattern, ClientQuirk); 9] = [
    (AgentPattern::Product("grpc-go/"), ClientQuirk::DropsCancelReasons),
    (AgentPattern::Product("grpc-go/"), ClientQuirk::FailsOverByText),
    (AgentPattern::Product("grpc-go/"), ClientQuirk::KeepsServerList),
    (AgentPattern::Product("mokv/"), ClientQuirk::ChecksLineage),
    (AgentPattern::Product("tonic/"), ClientQuirk::ShowsErrorText),
    (AgentPattern::Anywhere("tonic/"), ClientQuirk::LimitsSmallFrames),
    (AgentPattern::Anywhere("grpc"), ClientQuirk::AcceptsDetails),
    (AgentPattern::Anywhere("connect-"), ClientQuirk::AcceptsDetails),
    // A gRPC library appends its name to the program's, so a truncated user agent may have lost the
    // library's name. Assume that such a client uses a gRPC library.
    (AgentPattern::Truncated, ClientQuirk::AcceptsDetails),
];

/// A behaviour of a client library that the server must adapt its responses to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub enum ClientQuirk {
    /// The client hides the server's reason when an established watch is cancelled.
    DropsCancelReasons,
    /// The client may be etcd's Go client, which retries a rejected call on another member only if
    /// the error has one exact text. When this member has lost the majority, it sends that text
    /// instead of naming the cause.
    FailsOverByText,
    /// The client may be that of mökv's Go predecessor, which calls `GetServers` again only when a
    /// connection breaks.
    KeepsServerList,
    /// The client is mökv's own. It rereads old revisions to detect that the cluster was restored
    /// to an earlier state, and learns which revisions are still readable when a watch ends as
    /// compacted. So the server must end its watch at a compacted revision, even if the watch has
    /// missed no event.
    ChecksLineage,
    /// The client displays the text of an error, and does not compare it with etcd's texts.
    ShowsErrorText,
    /// The client closes the connection if many small HTTP/2 frames are unread.
    LimitsSmallFrames,
    /// The client accepts the details of an error in the trailers.
    AcceptsDetails,
}

const _: () = assert!(ClientQuirk::VARIANTS.len() <= u8::BITS as usize);

#[derive(Clone, Copy)]
enum AgentPattern {
    /// A word of the truncated header begins with this text.
    Product(&'static str),
    /// The truncated header contains this text, ignoring case.
    Anywhere(&'static str),
    /// The header has reached the maximum length, so its end may be lost.
    Truncated,
}

/// A client's `user-agent` header, truncated, with the quirks that follow from it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserAgent {
    kept: Vec<u8>,
    /// One bit for each [`ClientQuirk`].
    quirks: u8,
}

impl UserAgent {
    /// The header is truncated to this length.
    pub const MAX_BYTES: usize = 128;

    /// Classifies the client that has sent `header`.
    #[must_use]
    pub fn new(header: impl AsRef<[u8]>) -> UserAgent {
        let header = header.as_ref();
        let rows = CLIENTS.iter().filter(|(pattern, _)| pattern.matches(header));
        let quirks = rows.fold(0, |bits, (_, quirk)| bits | (1 << *quirk as u8));
        UserAgent { kept: truncate_header(header).to_vec(), quirks }
    }

    /// Returns whether the client has a quirk.
    #[must_use]
    pub fn has(&self, quirk: ClientQuirk) -> bool {
        self.quirks & (1 << quirk as u8) != 0
    }

    /// Returns whether `header`, once truncated, equals this user agent.
    #[must_use]
    pub fn matches_header(&self, header: &[u8]) -> bool {
        self.kept == truncate_header(header)
    }

    /// Returns the truncated header.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.kept
    }
}

impl AgentPattern {
    fn matches(self, header: &[u8]) -> bool {
        let kept = truncate_header(header);
        match self {
            AgentPattern::Product(text) => {
                kept.split(|byte| *byte == b' ').any(|word| word.starts_with(text.as_bytes()))
            }
            AgentPattern::Anywhere(text) => {
                kept.windows(text.len()).any(|window| window.eq_ignore_ascii_case(text.as_bytes()))
            }
            AgentPattern::Truncated => kept.len() == UserAgent::MAX_BYTES,
        }
    }
}

fn truncate_header(header: &[u8]) -> &[u8] {
    &header[..header.len().min(UserAgent::MAX_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::ClientQuirk::*;
    use super::*;

    #[test]
    fn each_client_keeps_its_released_quirks() {
        let long = "a".repeat(UserAgent::MAX_BYTES);
        let cut_off = format!("{long} grpc-go/1.83.2");
        let go = [DropsCancelReasons, FailsOverByText, KeepsServerList, AcceptsDetails];
        let clients: &[(&str, &[ClientQuirk])] = &[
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
            let found = ClientQuirk::VARIANTS.iter().copied().filter(|quirk| agent.has(*quirk));

            assert_eq!(Vec::from_iter(found), *expected, "{header}");
            assert!(
                agent.matches_header(header.as_bytes()) && !agent.matches_header(b"other"),
                "{header}"
            );
        }
    }
}
