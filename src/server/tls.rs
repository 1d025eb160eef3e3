//! Watches the certificates of both sides. The log, metrics, `status` and `doctor` share its findings.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::UnixTime;

use crate::rpc::tls::{Lifetimes, Tls, expires_soon, keep_current};
use crate::types::CertificateWarnings;

/// The interval at which the log repeats unchanged warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// The TLS of each side. `None` is plaintext.
#[derive(Clone)]
pub(super) struct Sides {
    pub(super) clients: Option<Arc<Tls>>,
    pub(super) peers: Option<Arc<Tls>>,
    /// The certificate for clients should be valid for one of these hosts, if there are any.
    pub(super) hosts: Vec<String>,
}

impl Sides {
    fn all(&self) -> impl Iterator<Item = &Arc<Tls>> {
        self.clients.iter().chain(&self.peers)
    }

    pub(super) fn lifetimes(&self) -> Lifetimes {
        let mut all = Lifetimes::default();
        for side in self.all().map(|side| side.lifetimes()) {
            all.own.extend(side.own);
            all.authorities.extend(side.authorities);
        }
        all
    }

    /// Returns the present warnings, or `None` without TLS.
    pub(super) fn warnings(&self) -> Option<CertificateWarnings> {
        self.all().next()?;
        let now = UnixTime::now().as_secs();
        let near_end = |lifetimes: &[Range<u64>]| {
            lifetimes.iter().filter(|valid| expires_soon(valid, now)).map(|valid| valid.end).min()
        };
        let has_host = |tls: &Tls| self.hosts.iter().any(|host| tls.is_valid_for(host));

        let Lifetimes { own, authorities } = self.lifetimes();
        Some(CertificateWarnings {
            expiry: near_end(&own),
            ca_expiry: near_end(&authorities),
            lacks_host: !self.hosts.is_empty() && !self.clients.as_deref().is_none_or(has_host),
        })
    }

    /// Starts the thread that reads changed files, and logs the warnings.
    pub(super) fn watch(&self) -> std::io::Result<()> {
        if self.all().next().is_none() {
            return Ok(());
        }

        let sides = self.clone();
        let mut logged = CertificateWarnings::default();
        let mut logged_at = Instant::now();
        keep_current(self.all().cloned().collect(), move || {
            let warnings = sides.warnings().unwrap_or_default();
            if warnings != logged || logged_at.elapsed() >= WARNING_INTERVAL {
                sides.log(warnings);
                logged = warnings;
                logged_at = Instant::now();
            }
        })
    }

    fn log(&self, warnings: CertificateWarnings) {
        let minutes_until = |end: u64| end.saturating_sub(UnixTime::now().as_secs()) / 60;
        if let Some(minutes) = warnings.expiry.map(minutes_until) {
            tracing::warn!(minutes, "the certificate expires soon; replace its file");
        }
        if let Some(minutes) = warnings.ca_expiry.map(minutes_until) {
            tracing::warn!(minutes, "the CA expires soon; add a renewed one to the trusted file");
        }
        if warnings.lacks_host {
            let host = self.hosts.join(",");
            tracing::warn!(
                host,
                "the certificate lacks the host that clients dial; replace its file"
            );
        }
    }
}
