//! Reads the credential of a call from its headers.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};

use super::grpc::Metadata;
use crate::service::{Credential, Jwt};
use crate::types::NameHash;

/// Reads the credentials of the calls of one connection.
pub(super) struct CredentialReader {
    /// The common name of the client's certificate.
    name: Option<Arc<NameHash>>,
    jwt: Option<Arc<Jwt>>,
    /// The last token, and its text. Most calls repeat it.
    last: Option<(Box<[u8]>, Credential)>,
}

impl CredentialReader {
    pub(super) fn new(name: Option<NameHash>, jwt: Option<Arc<Jwt>>) -> CredentialReader {
        CredentialReader { name: name.map(Arc::new), jwt, last: None }
    }

    /// Returns the credential of a gRPC call. A token wins over the common name.
    pub(super) fn read(&mut self, metadata: &Metadata<'_>) -> Credential {
        let Some(token) = metadata.token.or(metadata.authorization) else {
            // A gateway in front of this server would lend its certificate to all its clients.
            let name = self.name.clone().filter(|_| metadata.gateway.is_none());
            return name.map_or(Credential::None, Credential::Name);
        };
        self.of_token(token)
    }

    /// Returns the credential of a call of the gateway. A certificate never counts: a browser sends it
    /// for any page.
    pub(super) fn read_http(&mut self, headers: &HeaderMap) -> Credential {
        let token = headers.get("grpc-metadata-token").or_else(|| headers.get(AUTHORIZATION));
        token.map_or(Credential::None, |token| self.of_token(token))
    }

    fn of_token(&mut self, token: &HeaderValue) -> Credential {
        let text = token.as_bytes();
        if let Some((last, credential)) = &self.last
            && **last == *text
        {
            return credential.clone();
        }
        let credential = Credential::of_header(text, self.jwt.as_deref());
        if !matches!(credential, Credential::Malformed) {
            self.last = Some((text.into(), credential.clone()));
        }
        credential
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_its_own_token_or_else_the_name_of_its_connection() {
        let mut reader = CredentialReader::new(Some(NameHash::of("alice")), None);
        let mut read = |name: &'static str, value: &str| {
            let header = (name.parse().unwrap(), value.parse().unwrap());
            reader.read(&Metadata::of(&HeaderMap::from_iter([header])))
        };
        let token = "A".repeat(54);
        assert!(matches!(read("token", &token), Credential::Token(_)));
        assert!(matches!(read("token", &token), Credential::Token(_)));
        assert!(matches!(read("token", &token[1..]), Credential::Malformed));
        assert!(matches!(read("other", &token), Credential::Name(_)));
        assert!(matches!(read("grpcgateway-accept", "*/*"), Credential::None));
        assert!(matches!(read("authorization", &format!("Bearer {token}")), Credential::Token(_)));
    }
}
