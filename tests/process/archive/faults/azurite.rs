//! Tests `az://` archives on Azurite, Microsoft's emulator of Azure Storage, with each kind of
//! credentials.

use std::fs;
use std::process::Command;

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine};
use mokv::prng::Prng;
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use serde_json::json;

use super::{
    ArchiveSetup, ExternalProgram, ObservedStates, SECRET, create_certificate, state, stop,
};
use crate::archive::mock::MockHttpServer;

fn sign(text: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), text.as_bytes());
    BASE64_STANDARD.encode(tag).replace('+', "%2B").replace('=', "%3D")
}

/// Returns a SAS token for the whole storage account. Azurite cannot delete blobs with such a
/// token.
fn account_sas() -> String {
    let signature = sign("account\nrwl\nb\nsco\n\n2100-01-01\n\n\n2019-12-12\n");
    format!("?sv=2019-12-12&ss=b&srt=sco&sp=rwl&se=2100-01-01&sig={signature}")
}

/// Returns a SAS token for the container that expires in `year`.
fn sas(permissions: &str, year: u32) -> String {
    let text = format!(
        "{permissions}\n\n{year}-01-01\n/blob/account/shop\n\n\n\n2019-12-12\nc\n\n\n\n\n\n"
    );
    format!("sv=2019-12-12&sr=c&sp={permissions}&se={year}-01-01&sig={}", sign(&text))
}

/// Starts a cluster, and Azurite with the container `shop`. The archive has no credentials yet.
async fn start() -> (ArchiveSetup, ExternalProgram) {
    let mut setup = ArchiveSetup::start(None, None).await;
    setup.archivers = [None, None];
    let dir = setup.cluster.directory();
    let port = free_ports(1)[0];
    let certificate = create_certificate(dir);
    let line = format!(
        "--blobPort {port} --disableTelemetry --inMemoryPersistence --oauth basic \
         --cert .minio/certs/public.crt --key .minio/certs/private.key"
    );
    let mut azurite = ExternalProgram::new("AZURITE", &line, dir, "azurite.log");
    azurite.command.env("AZURITE_ACCOUNTS", format!("account:{}", BASE64_STANDARD.encode(SECRET)));
    azurite.command.env("PATH", std::env::var_os("PATH").expect("it leads to Node"));
    azurite.set_running(true);

    let endpoint = format!("https://127.0.0.1:{port}/account/");
    let mut curl = Command::new("curl");
    curl.args(["--fail-with-body", "--noproxy", "*", "-X", "PUT", "--cacert", &certificate]);
    curl.arg(format!("{endpoint}shop{}&restype=container", account_sas()));
    poll::until("Azurite creates the container", 3 * READY_LIMIT, async || {
        let ran = curl.output().expect("curl starts");
        ensure(ran.status.success(), ran)
    })
    .await;

    setup.archive.url = "az://shop/some/path".to_owned();
    setup.archive.env = vec![
        ("AZURE_STORAGE_ENDPOINT", endpoint),
        ("AZURE_STORAGE_ACCOUNT", "account".into()),
        ("SSL_CERT_FILE", certificate),
    ];
    (setup, azurite)
}

/// Starts a mock of the service that issues access tokens. Azurite checks a token's claims, but not
/// its signature.
fn token_service() -> MockHttpServer {
    let claims = json!({
        "aud": "https://storage.azure.com", "iss": "https://sts.windows.net/tenant/",
        "iat": 1, "nbf": 1, "exp": 4_102_444_800_u64,
    });
    let key = jsonwebtoken::EncodingKey::from_secret(b"unchecked").expect("it is not empty");
    let token = jsonwebtoken::encode(&Default::default(), &claims, &key).expect("it is valid");
    MockHttpServer::always(200, &json!({"access_token": token, "expires_in": 3600}).to_string())
}

#[tokio::test]
#[ignore = "needs Azurite; `make azurite` runs it"]
async fn two_archivers_are_killed_and_resume_and_a_restore_by_time_equals_the_source() {
    let (mut setup, _azurite) = start().await;
    setup.archive.env.push(("AZURE_STORAGE_KEY", BASE64_STANDARD.encode(SECRET) + "\n"));
    setup.start_archivers();
    setup.archive.until_has(1, 1).await;
    let observed = ObservedStates::default();
    let client = setup.client();
    let kills = async {
        for killed in [0..1, 1..2, 0..2] {
            setup.archivers[killed].fill_with(|| None);
            observed.wait_for_states(20).await;
            setup.start_archivers();
            setup.archive.until_has(1, observed.wait_for_states(20).await).await;
        }
    };
    tokio::select! {
        () = kills => {}
        () = observed.write(client.clone(), Prng::new(1)) => unreachable!("it has no end"),
    }

    setup.archive.until_has(1, client.set("last", "v").await.expect("it serves")).await;
    let expected = state(&client).await.expect("it serves");
    setup.archive.until_has(1, expected.0).await;
    let time = format!("{:.3}", jiff::Timestamp::now());
    client.delete_prefix("last").await.expect("it serves");
    assert_eq!(setup.archive.until_has(1, expected.0 + 1).await.len(), 1, "there is no hole");
    let undo = format!(
        "undo --yes --from URL --revision {} --endpoints {}",
        expected.0 + 1,
        setup.endpoints[0]
    );
    setup.archive.run(&undo).await.says(0, "put back 1 key");
    for archiver in setup.archivers.iter_mut().flatten() {
        stop(archiver).await;
    }

    setup.archive.run("archive verify URL").await.ok();
    setup.archive.restore(&mut setup.cluster, &format!("--at {time}")).await;
    assert!(state(&setup.cluster.client()).await == Ok(expected));
}

#[tokio::test]
#[ignore = "needs Azurite; `make azurite` runs it"]
async fn each_kind_of_credentials_writes_reads_and_prunes() {
    let (mut setup, _azurite) = start().await;
    let tokens = token_service();
    fs::write(setup.cluster.directory().join("token"), "of-the-pod").expect("it is writable");
    let identity = vec![
        ("AZURE_AUTHORITY_HOST", format!("{}/", tokens.url)),
        ("AZURE_TENANT_ID", "tenant".into()),
        ("AZURE_CLIENT_ID", "client".into()),
        ("AZURE_FEDERATED_TOKEN_FILE", "token".into()),
    ];
    let client = setup.client();
    let plain = setup.archive.env.clone();
    for (path, credentials) in [
        ("key", vec![("AZURE_STORAGE_KEY", BASE64_STANDARD.encode(SECRET))]),
        ("identity", identity),
        ("sas", vec![("AZURE_STORAGE_SAS_TOKEN", sas("rwdl", 2100))]),
    ] {
        let archive = &mut setup.archive;
        archive.url = format!("az://shop/{path}");
        archive.env = [plain.clone(), credentials].concat();
        let flags = format!("--retention 2s --endpoints {}", setup.endpoints[0]);
        let mut archiver = archive.start(&format!("{path}.log"), &flags);
        let first = archive.until_has(1, 1).await[0].0;
        poll::until("the first base is pruned", READY_LIMIT, async || {
            let spans = archive.until_has(1, client.set(path, "v").await.expect("it serves")).await;
            ensure(spans[0].0 > first, archiver.output())
        })
        .await;
        stop(&mut archiver).await;
        archive.run("archive verify URL").await.ok();
        assert!(!archiver.output().contains("ahead of"), "the token's service sets no clock");
    }
    let request = &tokens.requests()[0];
    assert!(request.starts_with("POST /tenant/") && request.contains("=of-the-pod&"), "{request}");
}

#[tokio::test]
#[ignore = "needs Azurite; `make azurite` runs it"]
async fn a_base_of_several_blocks_is_restored_and_wrong_settings_are_named() {
    let (mut setup, _azurite) = start().await;
    let wrong_key = BASE64_STANDARD.encode("another key");
    for (variable, value, container, text) in [
        ("AZURE_STORAGE_SAS_TOKEN", account_sas(), "absent", "create the container"),
        ("AZURE_STORAGE_SAS_TOKEN", sas("rwdl", 2020), "shop", "their expiry"),
        ("AZURE_STORAGE_SAS_TOKEN", sas("rl", 2100), "shop", "permissions rwdl"),
        ("AZURE_STORAGE_KEY", wrong_key.clone(), "shop", "check the credentials"),
    ] {
        setup.archive.env.push((variable, value));
        let line = format!("archive run az://{container} --endpoints {}", setup.endpoints[0]);
        let ran = setup.archive.run(&line).await;
        print!("{}", ran.stderr);
        ran.says(1, text);
        assert!(!ran.stderr.contains("sig=") && !ran.stderr.contains(&wrong_key), "{ran:?}");
    }

    let client = setup.client();
    let mut prng = Prng::new(1);
    let mut last = 0;
    for key in 0..17 {
        let value = Vec::from_iter((0..1 << 17).flat_map(|_| prng.next_u64().to_le_bytes()));
        last = client.set(key.to_string(), value).await.expect("it serves");
    }
    setup.archive.env.push(("AZURE_STORAGE_KEY", BASE64_STANDARD.encode(SECRET)));
    let archiver = setup.archive.start("a.log", &format!("--endpoints {}", setup.endpoints[0]));
    assert_eq!(setup.archive.until_has(1, last).await, [(last, last)]);
    drop(archiver);
    let expected = state(&client).await;
    setup.archive.restore(&mut setup.cluster, "").await;
    assert!(state(&setup.cluster.client()).await == expected);
}
