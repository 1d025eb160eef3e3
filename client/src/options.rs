//! The time limits of the client, the choice of the members that it calls, and its certificates.

use std::fmt;
use std::time::Duration;

use tonic::transport::ClientTlsConfig;

use crate::failure::Error;

/// The longest time limit, a century. The deadline of a much longer one would overflow the clock.
pub(crate) const MAX_LIMIT: Duration = Duration::from_hours(100 * 365 * 24);

/// The options of a [`Client`](crate::Client). No time may be zero; [`Duration::MAX`] means no limit.
/// `Debug` omits the certificates and the key.
///
/// A release may add options, so end a literal with `..Options::default()`.
#[derive(Clone)]
pub struct Options {
    /// The time limit of a call, over all its tries. For a list or a backup, it limits the time in which nothing
    /// arrives.
    pub timeout: Duration,
    /// The time for which one try of a read waits while nothing of its response arrives. Then the client tries the
    /// next member, with twice the limit. A write has no such limit, because it is not retried while its outcome
    /// is unknown.
    pub try_timeout: Duration,
    /// The time limit for opening a connection.
    pub connect_timeout: Duration,
    /// The time without received data after which an HTTP/2 PING probes a connection, idle or not.
    pub keepalive_interval: Duration,
    /// The time limit of the response to that PING. Then the connection is closed.
    pub keepalive_timeout: Duration,
    /// Whether the client learns the members from the cluster and sends each call to the one that
    /// suits it best. If `false`, it calls only the endpoints, for example to check whether they
    /// serve.
    pub discover: bool,
    /// The CA that the client trusts, and its own certificate if the members require one. The
    /// certificate of a member must be valid for the host of its address. `None` for plaintext.
    /// Errors name its parts by the flags of `mokv`, such as `--cacert`.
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
    /// Refuses a time of zero, with which no call can succeed, and bounds the others.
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
            *time = MAX_LIMIT.min(*time);
        }
        Ok(self)
    }
}

// tonic's `Debug` prints the bytes of the private key.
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
    use crate::fake::Fake;
    use crate::{Client, Identity};

    #[test]
    fn debug_shows_no_private_key() {
        let tls = ClientTlsConfig::new().identity(Identity::from_pem("certificate", [201, 202]));
        let client = Client::new(["a:1"], Options { tls: Some(tls), ..Options::default() });
        let text = format!("{client:?}");
        assert!(text.contains("tls: Some(..)") && !text.contains("201"), "{text}");
    }

    #[tokio::test]
    async fn a_time_may_be_endless_and_not_zero() {
        let members = Fake::cluster(1).await;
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
