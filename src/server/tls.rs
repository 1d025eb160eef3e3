//! Reloads the TLS certificates for clients and peers when their files change, and derives the
//! warnings about them that the log, the metrics, `status` and `doctor` show.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustls::pki_types::UnixTime;

use crate::rpc::tls::{CertificateLifetimes, TlsContext, expires_soon};
use crate::types::CertificateWarnings;

/// The interval at which the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The number of consecutive failed reloads after which the files count as unusable. A certificate
/// and its key are often replaced one after the other, so a single failure is normal.
const MAX_FAILED_RELOADS: u32 = 3;
/// The interval at which the log repeats unchanged warnings.
const WARNING_INTERVAL: Duration = Duration::from_hours(1);

/// The TLS contexts for clients and for peers. `None` means plaintext.
#[derive(Clone)]
pub(super) struct TlsContexts {
    pub(super) clients: Option<Arc<TlsContext>>,
    pub(super) peers: Option<Arc<TlsContext>>,
    /// The hosts in the URLs that this server advertises to clients. A warning is logged if the
    /// certificate of the client port is valid for none of them, because clients that dial them
    /// would reject it.
    hosts: Vec<String>,
    /// True if the [`CertificateReloader`] has repeatedly found that the certificate or key files
    /// on disk would prevent a restart. The server keeps running, and reports a warning so that the
    /// operator can fix them first.
    has_unusable_files: Arc<AtomicBool>,
}

impl TlsContexts {
    pub(super) fn new(
        clients: Option<Arc<TlsContext>>,
        peers: Option<Arc<TlsContext>>,
        hosts: Vec<String>,
    ) -> TlsContexts {
        TlsContexts { clients, peers, hosts, has_unusable_files: Arc::default() }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<TlsContext>> {
        self.clients.iter().chain(&self.peers)
    }

    pub(super) fn lifetimes(&self) -> CertificateLifetimes {
        let mut all = CertificateLifetimes::default();
        for side in self.all().map(|side| side.lifetimes()) {
            all.own.extend(side.own);
            all.authorities.extend(side.authorities);
        }
        all
    }

    /// Returns the current problems with the server's certificates: its own or a CA's expires soon,
    /// none of the advertised client hosts is covered, or the files would prevent a restart.
    /// Returns `None` without TLS.
    pub(super) fn warnings(&self) -> Option<CertificateWarnings> {
        self.all().next()?;
        let now = UnixTime::now().as_secs();
        let near_end = |lifetimes: &[Range<u64>]| {
            lifetimes.iter().filter(|valid| expires_soon(valid, now)).map(|valid| valid.end).min()
        };
        let has_host = |tls: &TlsContext| self.hosts.iter().any(|host| tls.is_valid_for(host));

        let CertificateLifetimes { own, authorities } = self.lifetimes();
        Some(CertificateWarnings {
            expiry: near_end(&own),
            ca_expiry: near_end(&authorities),
            lacks_host: !self.hosts.is_empty() && !self.clients.as_deref().is_none_or(has_host),
            has_unusable_files: self.has_unusable_files.load(Ordering::Relaxed),
        })
    }

    /// Starts the thread that reloads changed files and logs the warnings. Does nothing without
    /// TLS.
    pub(super) fn watch(&self) -> std::io::Result<()> {
        if self.all().next().is_none() {
            return Ok(());
        }

        let reloader = CertificateReloader::new(self.clone());
        thread::Builder::new().name("mokv-tls".to_owned()).spawn(|| reloader.run()).map(drop)
    }

    /// Returns why peers would reject the peer certificate in use, or `None` if they would accept
    /// it or it is self-signed.
    fn rejection_by_peers(&self) -> Option<String> {
        self.peers.as_ref().filter(|tls| !tls.is_self_signed())?.rejection_by_peers(None)
    }
}

/// Periodically reloads the certificate and key files, and checks whether the server could restart
/// with them.
struct CertificateReloader {
    contexts: TlsContexts,
    /// True if the server has started with a certificate that peers would reject, which is allowed
    /// for the only member of a cluster. Such a certificate would then not prevent a restart
    /// either, so it causes no warning about unusable files.
    tolerates_rejection: bool,
    /// The error of the last reload, kept so that the same error is logged only once.
    error: Option<String>,
    /// The reason why a restart with the current files would fail.
    problem: Option<String>,
    /// The number of consecutive reloads that have found the files unusable for a restart. The
    /// warning about them is raised only at `MAX_FAILED_RELOADS`.
    failed_reload_count: u32,
}

impl CertificateReloader {
    fn new(contexts: TlsContexts) -> CertificateReloader {
        let tolerates_rejection = contexts.rejection_by_peers().is_some();
        CertificateReloader {
            contexts,
            tolerates_rejection,
            error: None,
            problem: None,
            failed_reload_count: 0,
        }
    }

    fn run(mut self) {
        let mut logged = CertificateWarnings::default();
        let mut logged_at = Instant::now();
        loop {
            let warnings = self.contexts.warnings().unwrap_or_default();
            if warnings != logged || logged_at.elapsed() >= WARNING_INTERVAL {
                self.log(warnings);
                logged = warnings;
                logged_at = Instant::now();
            }

            thread::sleep(RELOAD_INTERVAL);
            self.reload();
        }
    }

    /// Reads the certificate and key files again, and uses any changed contents for new
    /// connections. If the files would prevent a restart at `MAX_FAILED_RELOADS` consecutive
    /// reloads, sets the flag that raises a warning.
    fn reload(&mut self) {
        let results = Vec::from_iter(self.contexts.all().map(|tls| tls.reload()));
        if results.contains(&Ok(true)) {
            tracing::info!("read the changed certificates and keys");
        }
        let error = results.iter().find_map(|result| result.clone().err());
        if error.is_some() && error != self.error {
            tracing::warn!(problem = error, "the old certificates and keys stay in use; retrying");
        }
        self.error = error;

        // Ignore errors for a self-signed certificate, because deleting its file is the way to
        // renew it at the next start.
        let mut given = self.contexts.all().zip(results).filter(|(tls, _)| !tls.is_self_signed());
        self.problem = given.find_map(|(_, result)| result.err());
        // If the server runs with etcd's flags, a reload also accepts a certificate that peers
        // would reject, although the next start would fail with it. Check for that here, so that
        // the operator is warned before a restart.
        if self.problem.is_none() && !self.tolerates_rejection {
            self.problem = self.contexts.rejection_by_peers();
        }

        self.failed_reload_count =
            if self.problem.is_some() { self.failed_reload_count + 1 } else { 0 };
        self.contexts
            .has_unusable_files
            .store(self.failed_reload_count >= MAX_FAILED_RELOADS, Ordering::Relaxed);
    }

    fn log(&self, warnings: CertificateWarnings) {
        let minutes_until = |end: u64| end.saturating_sub(UnixTime::now().as_secs()) / 60;
        if let Some(minutes) = warnings.expiry.map(minutes_until) {
            tracing::warn!(minutes, "the certificate expires soon; replace its file");
        }
        if let Some(minutes) = warnings.ca_expiry.map(minutes_until) {
            tracing::warn!(minutes, "the CA expires soon; add a renewed one to the trusted file");
        }
        if warnings.has_unusable_files {
            tracing::warn!(
                problem = self.problem,
                "the certificate or key files cannot be used; correct them before a restart"
            );
        }
        if warnings.lacks_host {
            let host = self.contexts.hosts.join(",");
            tracing::warn!(
                host,
                "the certificate lacks the host that clients dial; replace its file"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::rpc::tls::certificates::{self, CaFolder, CertificateSubject, MEMBER_FILES};
    use crate::rpc::tls::{PeerRule, TlsConfig};

    fn start(config: TlsConfig) -> CertificateReloader {
        CertificateReloader::new(TlsContexts::new(
            None,
            Some(TlsContext::load(config, &[]).unwrap().into()),
            Vec::new(),
        ))
    }

    fn warns_after(rounds: u32, reloader: &mut CertificateReloader) -> bool {
        (0..rounds).for_each(|_| reloader.reload());
        reloader.contexts.warnings().unwrap().has_unusable_files
    }

    #[test]
    fn a_missing_or_corrupt_file_is_reported_only_while_that_lasts() {
        let dir = tempfile::tempdir().unwrap();
        let reloader = &mut start(certificates::local(dir.path()).unwrap());
        for name in MEMBER_FILES {
            let path = dir.path().join(name);
            let sound = fs::read(&path).unwrap();
            fs::remove_file(&path).unwrap();
            assert!(!warns_after(MAX_FAILED_RELOADS - 1, reloader), "{name}");

            fs::write(&path, &sound[..20]).unwrap();
            assert!(warns_after(1, reloader), "{name}");
            assert!(reloader.problem.as_ref().unwrap().contains(name));

            fs::write(&path, sound).unwrap();
            assert!(!warns_after(1, reloader), "{name}");
        }
    }

    #[test]
    fn a_certificate_that_peers_reject_is_reported_unless_the_server_has_started_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let config = TlsConfig {
            peer_rule: PeerRule::DialedAddress,
            ..certificates::local(dir.path()).unwrap()
        };
        let reloader = &mut start(config.clone());

        let client =
            CertificateSubject { common_name: "app".into(), hosts: Vec::new(), is_member: false };
        CaFolder(dir.path()).reissue(dir.path(), &client, 1).unwrap();
        assert!(warns_after(MAX_FAILED_RELOADS, reloader));
        assert!(!warns_after(MAX_FAILED_RELOADS, &mut start(config)));
    }

    #[test]
    fn a_self_signed_certificate_may_be_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let config = certificates::local(dir.path()).unwrap();
        let reloader = &mut start(TlsConfig { self_signed_years: Some(1), ..config });

        dir.close().unwrap();
        assert!(!warns_after(MAX_FAILED_RELOADS, reloader));
    }
}
