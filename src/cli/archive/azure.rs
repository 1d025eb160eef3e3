//! Opens a container of Azure Blob Storage.
//!
//! The codes and times are from "Azure Blob Storage error codes" and "Setting timeouts for Blob
//! service operations" in the reference of its REST API.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use object_store::RetryConfig;
use object_store::azure::{
    AzureAccessKey, AzureConfigKey as Key, MicrosoftAzureBuilder, split_sas,
};

use super::agent::{BucketAgent, STALL_TIMEOUT};
use super::remote::{BucketProvider, SharedObjectStore, check_endpoint, settings, status_and_code};
use super::responses::element;

/// The operations that may send nothing for longer than `STALL_TIMEOUT`, with Azure's time limit
/// for each in seconds.
const SLOW_OPERATIONS: [(&str, u64); 3] =
    [("comp=list", 30), ("comp=blocklist", 60), ("comp=batch", 120)];
/// The extra time for Azure's response to arrive after an operation has reached its time limit.
const RESPONSE_MARGIN: Duration = Duration::from_secs(5);
/// The kinds of credentials in the order of their precedence, and the settings that each needs.
const CREDENTIALS: [(&str, &[Key]); 4] = [
    ("access_key", &[Key::AccessKey]),
    ("sas_token", &[Key::SasKey]),
    ("workload_identity", &[Key::ClientId, Key::AuthorityId, Key::FederatedTokenFile]),
    ("client_secret", &[Key::ClientId, Key::AuthorityId, Key::ClientSecret]),
];

pub(super) const AZURE: BucketProvider = BucketProvider {
    scheme: "az",
    noun: "container",
    variable_prefix: "AZURE_",
    open,
    response_error,
    token_error,
    read_timeout,
};

fn open(
    container: &str,
    agent: BucketAgent,
    retry: RetryConfig,
) -> Result<SharedObjectStore, String> {
    let builder = configure(settings(key_of)?)?;
    let agent = agent.bypassing(builder.get_config_value(&Key::MsiEndpoint));
    let builder =
        builder.with_container_name(container).with_retry(retry).with_http_connector(agent);
    Ok(Arc::new(builder.build().map_err(|error| error.to_string())?))
}

fn key_of(variable: &str) -> Option<Key> {
    match variable {
        // `object_store` does not recognize these two variables of the Azure CLI.
        "azure_storage_account" => Some(Key::AccountName),
        "azure_storage_key" => Some(Key::AccessKey),
        "identity_endpoint" => Some(Key::MsiEndpoint),
        _ => variable.parse().ok().filter(|_| variable.starts_with("azure_")),
    }
}

/// Checks the settings, and chooses the kind of credentials. Without an explicit choice,
/// `object_store` would fall back on the metadata service.
fn configure(settings: Vec<(Key, String)>) -> Result<MicrosoftAzureBuilder, String> {
    let mut builder = MicrosoftAzureBuilder::new();
    for (key, value) in settings {
        check(key, &value)?;
        // The Azure portal and AKS end these URLs with a slash, and `object_store` would append a
        // second one.
        let is_url = matches!(key, Key::Endpoint | Key::AuthorityHost);
        builder =
            builder.with_config(key, if is_url { value.trim_end_matches('/') } else { &value });
    }

    let has = |key: &Key| builder.get_config_value(key).is_some();
    if !has(&Key::AccountName) {
        return Err(
            "no storage account; set AZURE_STORAGE_ACCOUNT (a connection string is not read)"
                .into(),
        );
    }
    if builder.get_config_value(&Key::CredentialType).is_some_and(|kind| kind != "auto") {
        return Ok(builder);
    }
    let (kind, _) = CREDENTIALS.iter().find(|(_, keys)| keys.iter().all(has)).ok_or(
        "no credentials; set AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, give the pod a workload \
         identity, or set AZURE_CREDENTIAL_TYPE=managed_identity for that of this virtual machine",
    )?;
    Ok(builder.with_credential_type(*kind))
}

/// Rejects a malformed setting. The error omits the value, which may be a secret.
fn check(key: Key, value: &str) -> Result<(), String> {
    let is_token = |pairs: Vec<(String, String)>| {
        pairs.iter().any(|(name, _)| name == "sig")
            && pairs.iter().all(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric()))
    };
    match key {
        Key::Endpoint => check_endpoint("AZURE_STORAGE_ENDPOINT", value),
        Key::AuthorityHost => check_endpoint("AZURE_AUTHORITY_HOST", value),
        Key::AccountName if !value.chars().all(|c| c.is_ascii_alphanumeric()) => {
            Err("AZURE_STORAGE_ACCOUNT is invalid; write only the account's name".into())
        }
        Key::AccessKey if AzureAccessKey::try_new(value).is_err() => {
            Err("AZURE_STORAGE_KEY is not in base64; copy one of the account's access keys".into())
        }
        Key::SasKey if !split_sas(value).is_ok_and(is_token) => {
            Err("AZURE_STORAGE_SAS_TOKEN is invalid; write sv=...&sig=..., without a URL".into())
        }
        _ => Ok(()),
    }
}

/// Converts an error response of Azure to an `io::Error`. The error code decides, because Azure
/// uses one status for many causes. Only a missing blob may become `NotFound`, and only an existing
/// one `AlreadyExists`, since an archiver acts on both.
fn response_error(status: http::StatusCode, body: &str) -> io::Error {
    let code = element(body, "Code").unwrap_or_default();
    let detail = element(body, "AuthenticationErrorDetail").unwrap_or_default();

    let kind = match (status.as_u16(), code) {
        (_, "BlobNotFound") => ErrorKind::NotFound,
        (_, "BlobAlreadyExists" | "ConditionNotMet") => ErrorKind::AlreadyExists,
        (401 | 403, _) | (_, "InvalidAuthenticationInfo") => ErrorKind::PermissionDenied,
        _ => ErrorKind::Other,
    };

    let advice = match (status.as_u16(), code) {
        (_, "BlobNotFound") => "",
        (_, "ContainerNotFound" | "ContainerBeingDeleted") => {
            "; create the container, or correct its name"
        }
        (_, "InvalidResourceName" | "OutOfRangeInput") => {
            "; a container's name has 3 to 63 small letters, digits and hyphens"
        }
        (_, "BlobArchived") => "; move the blobs from the archive tier to an online one",
        _ if code.starts_with("BlobImmutable") => {
            "; the container must allow deletes and overwrites"
        }
        _ if detail.starts_with("Request date") => "; set the clock of this machine",
        _ if detail.starts_with("Signed expiry") || detail.contains("time frame") => {
            "; the SAS token has expired, or is not valid yet"
        }
        _ if detail.contains("token is expired") => "; the identity's token has expired",
        (_, "AuthorizationPermissionMismatch") => {
            "; grant the role Storage Blob Data Contributor, or a SAS token's permissions rwdl"
        }
        (401 | 403, _) | (_, "InvalidAuthenticationInfo") => {
            "; check the credentials, their expiry, and the account's network rules"
        }
        (300..=404, _) => "; check AZURE_STORAGE_ACCOUNT and AZURE_STORAGE_ENDPOINT",
        _ => "",
    };

    io::Error::new(kind, format!("Azure answers {}{advice}", status_and_code(status, code)))
}

fn token_error(status: http::StatusCode, body: &str) -> String {
    let code = body.find("AADSTS").map_or("", |at| &body[at..]);
    let advice = match code.starts_with("AADSTS7000222") || code.starts_with("AADSTS700024") {
        true => "AZURE_CLIENT_SECRET or the token in AZURE_FEDERATED_TOKEN_FILE has expired",
        false => "check AZURE_CLIENT_ID, AZURE_TENANT_ID and the credential of that identity",
    };
    format!("the service for credentials answers {}; {advice}", status_and_code(status, code))
}

fn read_timeout(query: &str, _is_archiver: bool) -> Duration {
    let slow = SLOW_OPERATIONS.iter().find(|(name, _)| query.split('&').any(|pair| pair == *name));
    slow.map_or(STALL_TIMEOUT, |(_, seconds)| Duration::from_secs(*seconds) + RESPONSE_MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_choose_the_credentials_and_never_imply_the_metadata_service() {
        for (variables, expected) in [
            ("storage_key=aHVzaA==", "access_key"),
            ("storage_sas_token=?sv=1&sig=hush%3D", "sas_token"),
            ("client_id=c tenant_id=t federated_token_file=f", "workload_identity"),
            ("client_id=c tenant_id=t client_secret=hush", "client_secret"),
            ("credential_type=managed_identity", "managed_identity"),
            ("credential_type=auto", "no credentials"),
            ("client_id=c tenant_id=t", "no credentials"),
            ("storage_key=hush!", "AZURE_STORAGE_KEY is not"),
            ("storage_sas_token=https://a.test/c?sv=1&sig=hush", "AZURE_STORAGE_SAS_TOKEN is"),
            ("storage_endpoint=https://a.test/?sig=hush", "AZURE_STORAGE_ENDPOINT is"),
            ("storage_account=AccountKey=hush", "AZURE_STORAGE_ACCOUNT is"),
        ] {
            let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
            let settings = pairs.chain([("storage_account", "shop")]).map(|(name, value)| {
                (key_of(&format!("azure_{name}")).expect(name), value.to_owned())
            });
            let found = match configure(settings.collect()) {
                Ok(builder) => builder.get_config_value(&Key::CredentialType).expect("a kind"),
                Err(error) => error,
            };
            assert!(found.starts_with(expected) && !found.contains("hush"), "{variables}: {found}");
        }
    }

    #[test]
    fn the_code_of_an_error_decides_its_kind_and_advice() {
        use ErrorKind::{AlreadyExists, NotFound, Other, PermissionDenied};
        let old = "<AuthenticationErrorDetail>Request date header too old: hush<";
        let expired = "<AuthenticationErrorDetail>Signed expiry time [hush] must be after<";
        for (status, body, kind, text) in [
            (404, "<Code>BlobNotFound</Code>", NotFound, "BlobNotFound"),
            (404, "<Code>ContainerNotFound</Code>", Other, "create the container"),
            (404, "<html>", Other, "AZURE_STORAGE_ENDPOINT"),
            (409, "<Code>BlobAlreadyExists</Code>", AlreadyExists, "409"),
            (412, "<Code>ConditionNotMet</Code>", AlreadyExists, "412"),
            (409, "<Code>BlobArchived</Code>", Other, "archive tier"),
            (412, "<Code>LeaseIdMissing</Code>", Other, "LeaseIdMissing"),
            (400, "<Code>InvalidAuthenticationInfo</Code>", PermissionDenied, "the credentials"),
            (403, old, PermissionDenied, "clock"),
            (403, expired, PermissionDenied, "has expired"),
        ] {
            let error = response_error(http::StatusCode::from_u16(status).expect("a status"), body);
            let said = error.to_string();
            assert!(
                error.kind() == kind && said.contains(text) && !said.contains("hush"),
                "{error:?}"
            );
        }
    }

    #[test]
    fn a_request_outlasts_the_limit_of_its_operation() {
        let queries = [
            "",
            "comp=block&blockid=a",
            "restype=container&comp=list",
            "comp=blocklist",
            "comp=batch",
        ];
        assert_eq!(queries.map(|query| read_timeout(query, true).as_secs()), [20, 20, 35, 65, 125]);
    }
}
