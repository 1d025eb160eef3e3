//! The options of the client: timeouts, member discovery and TLS.

use std::fmt;
use std::time::Duration;

use tonic::transport::ClientTlsConfig;

use crate::failure::Error;

/// The cap on all timeouts: a century. Adding a much longer duration to an `Instant` would
/// overflow.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_hours(100 * 365 * 24);

/// The options of a [`Client`](crate::Client). No duration may be zero; [`Duration::MAX`] means no
/// limit. `Debug` omits the certificates and the key.
///
/// A later release may add options, so end a struct literal with `..Options::default()`.
#[derive(Clone)]
pub struct Options {
    /// The timeout of a call, across all its attempts. For a list or a backup, it is an idle
    /// timeout: it limits only the time in which nothing arrives.
    pub timeout: Duration,
    /// The idle timeout of one attempt of a read. If no part of the response arrives for this long,
    /// the client tries the next member, with twice the timeout. It does not apply to writes,
    /// because a write is not retried while its outcome is unknown.
    pub try_timeout: Duration,
    /// The time limit for opening a connection.
    pub connect_timeout: Duration,
    /// The time without received data after which an HTTP/2 PING probes a connection, idle or not.
    pub keepalive_interval: Duration,
    /// The time to wait for the response to a keepalive PING, before the connection is closed.
    pub keepalive_timeout: Duration,
    /// If `true`, the client discovers the members of the cluster, and sends each call to the most
    /// suitable one. If `false`, it calls only the given endpoints, for example to check that they
    /// are serving.
    pub discover: bool,
    /// The CA that the client trusts, and its own certificate if the members require one. The
    /// certificate of a member must be valid for the host of its address. `None` for plaintext.
    /// Error messages refer to these settings by the flags of the `mokv` command, such as
    /// `--cacert`.
    pub tls: Option<ClientTlsConfig>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            timeout: Duration::from_secs(5),
            try_timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_millis(500),
            keepalive_interval: Duration::from_secs(5),
            keepalive_timeout: Duration::from_secs(2),
            discover: true,
            tls: None,
        }
    }
}

impl Options {
    /// Rejects a duration of zero, with which no call could succeed, and caps all durations at
    /// `MAX_TIMEOUT`.
    pub(crate) fn checked(mut self) -> Result<Options, Error> {
        for (name, time) in [
            ("timeout", &mut self.timeout),
            ("try_timeout", &mut self.try_timeout),
            ("connect_timeout", &mut self.connect_timeout),
            ("keepalive_interval", &mut self.keepalive_interval),
            ("keepalive_timeout", &mut self.keepalive_timeout),
        ] {
            if time.is_zero() {
                let message =
                    format!("the option {name} is zero; for no limit, give Duration::MAX");
                return Err(Error::Invalid { message });
            }
            *time = MAX_TIMEOUT.min(*time);
        }
        Ok(self)
    }
}

// Not derived, because the `Debug` of tonic's TLS configuration prints the bytes of the private
// key.
impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("timeout", &self.timeout)
            .field("try_timeout", &self.try_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("keepalive_interval", &self.keepalive_interval)
            .field("keepalive_timeout", &self.keepalive_timeout)
            .field("discover", &self.discover)
            .field("tls", &self.tls.as_ref().map(|_| format_args!("..")))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::fake::FakeMember;
    use crate::{Client, Identity};

    #[test]
    fn debug_shows_no_private_key() {
        let tls = ClientTlsConfig::new().identity(Identity::from_pem("certificate", [201, 202]));
        let client = Client::new(["a:1"], Options { tls: Some(tls), ..Options::default() });
        let text = format!("{client:?}");
        assert!(text.contains("tls: Some(..)") && !text.contains("201"), "{text}");
    }

    #[tokio::test]
    async fn a_timeout_may_be_unlimited_but_not_zero() {
        let members = FakeMember::cluster(1).await;
        let connect = |time| {
            let options = Options {
                timeout: time,
                try_timeout: time,
                connect_timeout: time,
                keepalive_interval: time,
                keepalive_timeout: time,
                ..Options::default()
            };
            Client::connect([members[0].addr.clone()], options)
        };
        connect(Duration::MAX).await.expect("it serves").set("k", "v").await.expect("it serves");
        assert_matches!(connect(Duration::ZERO).await, Err(Error::Invalid { .. }));
    }
}
