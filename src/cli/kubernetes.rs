//! Reads the StatefulSet of this pod from the Kubernetes API, for `mokv pre-stop`.
//!
//! The request uses TLS, with the token and the CA certificate that Kubernetes mounts in every pod.
//! The role of the pod must allow it to get this one StatefulSet.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use crate::cli::exit::{CliError, failed, usage};
use crate::cli::https;
use crate::cli::quoting::quote;

/// The directory where Kubernetes mounts the credentials of a service account.
const CREDENTIALS_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The time limit of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The pod that this process runs in, with what it needs to call the Kubernetes API.
#[derive(Clone, Debug)]
pub(crate) struct KubernetesPod {
    pub(crate) name: String,
    /// The number at the end of its name.
    pub(crate) ordinal: u32,
    /// The URL of the pod's StatefulSet.
    url: String,
    credentials: PathBuf,
}

/// The result of requesting the pod's StatefulSet from the Kubernetes API.
#[derive(Clone, Debug)]
pub(crate) enum StatefulSetLookup {
    Found(StatefulSet),
    Deleted,
    /// The pod's service account is not allowed to read the StatefulSet.
    Forbidden,
}

/// The fields of a StatefulSet from which `mokv pre-stop` tells why its pod stops: for a restart,
/// for a scale-down, or because all pods stop.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct StatefulSet {
    pub(crate) metadata: StatefulSetMetadata,
    pub(crate) spec: StatefulSetSpec,
    #[serde(default)]
    status: StatefulSetStatus,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StatefulSetMetadata {
    pub(crate) deletion_timestamp: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct StatefulSetSpec {
    #[serde(default = "one")]
    pub(crate) replicas: u32,
    #[serde(default)]
    ordinals: StatefulSetOrdinals,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct StatefulSetOrdinals {
    start: u32,
}

impl StatefulSetSpec {
    /// Returns the first ordinal beyond the StatefulSet's desired pods. A pod with this or a higher
    /// ordinal is being removed by a scale-down.
    pub(crate) fn end_ordinal(&self) -> u32 {
        self.ordinals.start.saturating_add(self.replicas)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StatefulSetStatus {
    current_revision: String,
    update_revision: String,
}

fn one() -> u32 {
    1
}

impl StatefulSet {
    /// Returns whether a rolling update is in progress: some pods do not run the StatefulSet's
    /// latest pod template yet.
    pub(crate) fn is_rolling_out(&self) -> bool {
        self.status.current_revision != self.status.update_revision
    }
}

impl KubernetesPod {
    /// Returns the pod that this process runs in.
    ///
    /// # Errors
    /// When a variable is missing: the process is not in a pod, or the manifest does not set it.
    pub(crate) fn from_env() -> Result<KubernetesPod, CliError> {
        // Treat an empty variable as missing. With an empty name in the URL, the API would respond
        // as if the StatefulSet had been deleted.
        let variable = |name: &str| {
            std::env::var(name).ok().filter(|value| !value.is_empty()).ok_or_else(|| {
                usage!(
                    "{name} is not set: this command works in a pod whose manifest sets POD_NAME, \
                     POD_NAMESPACE and STATEFULSET_NAME"
                )
            })
        };

        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let url = format!(
            "https://{host}:{}/apis/apps/v1/namespaces/{}/statefulsets/{}",
            variable("KUBERNETES_SERVICE_PORT")?,
            variable("POD_NAMESPACE")?,
            variable("STATEFULSET_NAME")?
        );

        let name = variable("POD_NAME")?;
        let ordinal = name.rsplit_once('-').and_then(|(_, ordinal)| ordinal.parse().ok());
        let ordinal = ordinal.ok_or_else(|| {
            usage!("POD_NAME is {}, which does not end in an ordinal", quote(&name))
        })?;
        Ok(KubernetesPod { name, ordinal, url, credentials: CREDENTIALS_DIR.into() })
    }

    /// Returns the ordinal of another pod of this StatefulSet, or `None` if `name` is not one.
    pub(crate) fn ordinal_of(&self, name: &str) -> Option<u32> {
        let (set, ordinal) = name.rsplit_once('-')?;
        let is_in_same_set = self.name.rsplit_once('-').is_some_and(|(own_set, _)| own_set == set);
        if is_in_same_set { ordinal.parse().ok() } else { None }
    }

    /// Asks the API for the pod's StatefulSet.
    ///
    /// # Errors
    /// When the request fails with anything other than "not found" or "forbidden".
    pub(crate) fn stateful_set(&self) -> Result<StatefulSetLookup, CliError> {
        self.request().map_err(|cause| {
            let url = &self.url;
            failed!("cannot read this pod's StatefulSet at {url}: {cause}")
        })
    }

    fn request(&self) -> Result<StatefulSetLookup, ureq::Error> {
        let token = std::fs::read_to_string(self.credentials.join("token"))?;
        let authority = std::fs::read(self.credentials.join("ca.crt"))?;
        // Ignore proxy variables: pods may get them for internet access, but the API server is
        // inside the cluster.
        let config =
            ureq::Agent::config_builder().proxy(None).timeout_global(Some(REQUEST_TIMEOUT));
        let agent = https::trusting(config, &authority)
            .ok_or(ureq::Error::Tls("ca.crt has no certificate in PEM"))?;

        let response = agent
            .get(&self.url)
            .header("authorization", format!("Bearer {}", token.trim()))
            .header("accept", "application/json")
            .call();
        match response {
            Ok(mut response) => response.body_mut().read_json().map(StatefulSetLookup::Found),
            Err(ureq::Error::StatusCode(404)) => Ok(StatefulSetLookup::Deleted),
            Err(ureq::Error::StatusCode(401 | 403)) => Ok(StatefulSetLookup::Forbidden),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::path::Path;
    use std::sync::Arc;

    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ServerConfig, ServerConnection, StreamOwned};

    use super::*;

    /// Starts an API server that responds to one request. Returns a pod with access to it.
    fn api(status: &'static str, body: &'static str, dir: &Path) -> KubernetesPod {
        let names = vec!["127.0.0.1".to_owned()];
        let issued = rcgen::generate_simple_self_signed(names).expect("a certificate");
        std::fs::write(dir.join("ca.crt"), issued.cert.pem()).expect("a file");
        std::fs::write(dir.join("token"), "secret\n").expect("a file");
        let key = PrivateKeyDer::try_from(issued.signing_key.serialize_der()).expect("a key");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![issued.cert.der().clone()], key)
            .expect("a certificate and its key");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("it is bound");
        std::thread::spawn(move || {
            let (socket, _) = listener.accept().expect("a request");
            let session = ServerConnection::new(Arc::new(config)).expect("a session");
            let mut stream = BufReader::new(StreamOwned::new(session, socket));
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if stream.read_line(&mut head).is_err() {
                    return;
                }
            }
            assert!(
                head.starts_with("GET /apis/apps/v1/namespaces/kv/statefulsets/mokv "),
                "{head}"
            );
            assert!(head.to_lowercase().contains("authorization: bearer secret"), "{head}");
            let length = body.len();
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}");
            stream.get_mut().write_all(response.as_bytes()).expect("the client reads");
        });
        let url = format!("https://{addr}/apis/apps/v1/namespaces/kv/statefulsets/mokv");
        KubernetesPod { name: "mokv-3".to_owned(), ordinal: 3, url, credentials: dir.to_owned() }
    }

    #[test]
    fn reads_the_stateful_set_with_the_pods_token() {
        let dir = tempfile::tempdir().expect("a directory");
        let body =
            r#"{"metadata": {}, "spec": {"replicas": 3}, "status": {"currentRevision": "a"}}"#;
        let lookup = api("200 OK", body, dir.path()).stateful_set().expect("an answer");
        let StatefulSetLookup::Found(set) = lookup else { panic!("{lookup:?}") };
        assert!(set.spec.replicas == 3 && set.is_rolling_out());
    }

    /// Runs the previous test in a process whose proxy variables name a proxy that never responds.
    #[test]
    fn the_request_goes_to_no_proxy() {
        let proxy = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", proxy.local_addr().expect("it is bound"));
        let mut test = std::process::Command::new(std::env::current_exe().expect("a path"));
        test.arg("reads_the_stateful_set_with_the_pods_token").env_clear().env("HTTPS_PROXY", url);
        let ran = test.output().expect("it starts");
        assert!(String::from_utf8_lossy(&ran.stdout).contains("ok. 1 passed"), "{ran:?}");
    }

    #[test]
    fn a_release_that_is_uninstalled_has_no_stateful_set_or_no_role() {
        let answer = |status| {
            let dir = tempfile::tempdir().expect("a directory");
            api(status, "{}", dir.path()).stateful_set()
        };
        assert_matches!(answer("404 Not Found"), Ok(StatefulSetLookup::Deleted));
        assert_matches!(answer("403 Forbidden"), Ok(StatefulSetLookup::Forbidden));
        assert_matches!(answer("401 Unauthorized"), Ok(StatefulSetLookup::Forbidden));
        assert!(answer("503 Service Unavailable").is_err());
    }

    #[test]
    fn refuses_an_api_with_a_certificate_of_another_authority() {
        let dir = tempfile::tempdir().expect("one");
        let other = tempfile::tempdir().expect("two");
        let pod = api("200 OK", "{}", dir.path());
        let _ = api("200 OK", "{}", other.path());
        let pod = KubernetesPod { credentials: other.path().to_owned(), ..pod };
        let error = pod.request().expect_err("the certificate is foreign").to_string();
        assert!(error.contains("certificate"), "{error}");
    }
}
