//! Reads the credential of a call from its headers.

use std::sync::Arc;

use aws_lc_rs::digest::{Digest, SHA256, digest};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};

use super::grpc::GrpcMetadata;
use crate::service::{BasicLogin, CallerCredential, JwtKeys};
use crate::types::UserNameHash;

/// The maximum number of parsed `Basic` logins cached per connection. A connection from a proxy
/// carries the calls of several users.
const MAX_LOGINS: usize = 16;
const GATEWAY_TOKEN: &str = "grpc-metadata-token";
const BASIC: &[u8] = b"Basic ";

/// Reads the credentials of the calls of one connection.
pub(super) struct CredentialReader {
    /// The hash of the common name in the client's certificate.
    common_name: Option<Arc<UserNameHash>>,
    jwt: Option<Arc<JwtKeys>>,
    /// The text of the last token and the credential parsed from it. Most calls repeat the token,
    /// and need not parse it again.
    last_token: Option<(Box<[u8]>, CallerCredential)>,
    /// The cached `Basic` logins. They are looked up by the hash of their header, so that the time
    /// of a comparison reveals nothing about a password.
    logins: Vec<(Digest, Arc<BasicLogin>)>,
}

impl CredentialReader {
    pub(super) fn new(name: Option<UserNameHash>, jwt: Option<Arc<JwtKeys>>) -> CredentialReader {
        CredentialReader {
            common_name: name.map(Arc::new),
            jwt,
            last_token: None,
            logins: Vec::new(),
        }
    }

    /// Returns the credential of a gRPC call. A token takes precedence over the common name of the
    /// client's certificate.
    pub(super) fn read(&mut self, metadata: &GrpcMetadata<'_>) -> CallerCredential {
        let Some(token) = metadata.token.or(metadata.authorization) else {
            // Ignore the certificate if the call comes through grpc-gateway. Otherwise all clients
            // of the gateway would have the identity of its certificate.
            return match &self.common_name {
                Some(name) if metadata.gateway_accept.is_none() => {
                    CallerCredential::CertificateName(Arc::clone(name))
                }
                _ => CallerCredential::None,
            };
        };
        self.token_credential(token)
    }

    /// Returns the token or the password of a call to `/v3/` or `/kv/`. The client's certificate is
    /// never used, because a browser sends it on behalf of any page.
    pub(super) fn read_http(&mut self, headers: &HeaderMap) -> CallerCredential {
        if let Some(token) = headers.get(GATEWAY_TOKEN) {
            return self.token_credential(token);
        }

        let Some(header) = headers.get(AUTHORIZATION) else { return CallerCredential::None };
        match header.as_bytes().split_at_checked(BASIC.len()) {
            Some((scheme, encoded)) if scheme.eq_ignore_ascii_case(BASIC) => self
                .cached_login(encoded)
                .map_or(CallerCredential::Malformed, CallerCredential::Password),
            _ => self.token_credential(header),
        }
    }

    /// Returns the login for the base64 text of a `Basic` header, from the cache if possible.
    /// Returns `None` if the text is malformed.
    fn cached_login(&mut self, encoded: &[u8]) -> Option<Arc<BasicLogin>> {
        let hash = digest(&SHA256, encoded);
        let known = self.logins.iter().find(|(known, _)| known.as_ref() == hash.as_ref());
        if let Some((_, login)) = known {
            return Some(Arc::clone(login));
        }

        let login = Arc::new(BasicLogin::parse(encoded)?);
        if self.logins.len() == MAX_LOGINS {
            // Evict a login whose password was never verified, so that wrong passwords do not push
            // out correct ones.
            let unverified = self.logins.iter().position(|(_, login)| !login.was_verified());
            self.logins.remove(unverified.unwrap_or(0));
        }
        self.logins.reserve_exact(1);
        self.logins.push((hash, Arc::clone(&login)));
        Some(login)
    }

    /// Parses a token, or reuses the previous result if the token is the same.
    fn token_credential(&mut self, token: &HeaderValue) -> CallerCredential {
        let text = token.as_bytes();
        if let Some((last, credential)) = &self.last_token
            && **last == *text
        {
            return credential.clone();
        }
        let credential = CallerCredential::from_header(text, self.jwt.as_deref());
        if !matches!(credential, CallerCredential::Malformed) {
            self.last_token = Some((text.into(), credential.clone()));
        }
        credential
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn calls_with_one_header_share_a_login_and_a_connection_keeps_few() {
        let mut reader = CredentialReader::new(None, None);
        let mut read = |value: &str| {
            reader.read_http(&HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())]))
        };
        let first = read("Basic YTpi");
        assert_ne!(read("Basic YTpj"), first);
        assert_eq!(read("basic YTpi"), first);
        assert_eq!(read("Basic YWJj"), CallerCredential::Malformed);

        (0..100).for_each(|guess| drop(read(&format!("Basic YTpi{guess:04}"))));
        assert_eq!(reader.logins.len(), MAX_LOGINS);
    }

    #[test]
    fn a_call_has_its_own_token_or_else_the_name_of_its_connection() {
        let mut reader = CredentialReader::new(Some(UserNameHash::of("alice")), None);
        let mut read = |name: &'static str, value: &str| {
            let header = (name.parse().unwrap(), value.parse().unwrap());
            reader.read(&GrpcMetadata::of(&HeaderMap::from_iter([header])))
        };
        let token = "A".repeat(54);
        assert_matches!(read("token", &token), CallerCredential::Token(_));
        assert_matches!(read("token", &token), CallerCredential::Token(_));
        assert_matches!(read("token", &token[1..]), CallerCredential::Malformed);
        assert_matches!(read("other", &token), CallerCredential::CertificateName(_));
        assert_matches!(read("grpcgateway-accept", "*/*"), CallerCredential::None);
        assert_matches!(
            read("authorization", &format!("Bearer {token}")),
            CallerCredential::Token(_)
        );
    }
}
