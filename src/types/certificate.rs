//! Defines warnings about a member's TLS certificates: problems that do not stop the running
//! member.

use jiff::Timestamp;
use prost::Message;

const UNUSABLE_FILES: &str = "the certificate or key files cannot be used, so this member could not \
    start again; correct the file that its log names";

/// The reasons why new connections to a member fail, or soon will. Members send them to each other.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CertificateWarnings {
    /// The expiry time of the member's certificate in Unix seconds, if it is near or past.
    #[prost(uint64, optional, tag = "1")]
    pub expiry: Option<u64>,
    /// The expiry time of the CA certificate in Unix seconds, if it is near or past.
    #[prost(uint64, optional, tag = "2")]
    pub ca_expiry: Option<u64>,
    /// The certificate covers none of the hosts that the member advertises to clients.
    #[prost(bool, tag = "3")]
    pub lacks_host: bool,
    /// The certificate or key files now on disk are unusable, so a restart would fail.
    #[prost(bool, tag = "4")]
    pub has_unusable_files: bool,
}

impl CertificateWarnings {
    /// Returns each warning with its remedy, for a member that clients dial at `addr`.
    #[must_use]
    pub fn messages(self, addr: &str) -> Vec<String> {
        let expiring = |subject: &str, end: u64| {
            let end = Timestamp::from_second(end.try_into().ok()?).ok()?.strftime("%F %T UTC");
            Some(format!("the {subject} expires at {end}; renew it"))
        };
        let lacking = || {
            format!(
                "the certificate lacks the host of {addr}, so clients that dial it fail; issue one with that host"
            )
        };
        let messages = [
            self.expiry.and_then(|end| expiring("certificate", end)),
            self.ca_expiry.and_then(|end| expiring("CA", end)),
            self.lacks_host.then(lacking),
            self.has_unusable_files.then(|| UNUSABLE_FILES.to_owned()),
        ];
        messages.into_iter().flatten().collect()
    }
}
